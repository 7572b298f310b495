"""The classes that radical.saga calls for `xos://VO`. Each method hands over to `xtreemos.saga`; their names are radical.saga's."""

from __future__ import annotations

import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import radical.saga as rs
from radical.saga.adaptors import base
from radical.saga.adaptors.cpi import SYNC_CALL
from radical.saga.adaptors.cpi import job as cpi

from xtreemos import saga
from xtreemos.adapters.radical import words
from xtreemos.saga.job import LOOK_S

log = logging.getLogger(__name__)

INFO = {
    "name": "radical.saga.adaptors.xos_job",
    "version": "v1",
    "schemas": ["xos"],
    "capabilities": {"jdes_attributes": words.ATTRIBUTES},
    "cpis": [{"type": "radical.saga.job.Service", "class": "Service"}, {"type": "radical.saga.job.Job", "class": "Job"}],
}


def _called(method: Callable[..., Any]) -> Any:
    """Make a method one that radical.saga can call, also as a task. Both have the errors of the standard."""

    @functools.wraps(method)
    def translated(*args: Any, **named: Any) -> Any:
        try:
            return method(*args, **named)
        except saga.SagaException as error:
            name = "NotImplemented" if isinstance(error, saga.NotImplemented) else type(error).__name__
            raise getattr(rs, name, rs.NoSuccess)(error.line()) from error

    return SYNC_CALL(translated)


class Adaptor(base.Base):  # type: ignore[misc]  # radical.saga has no types
    """What its engine loads."""

    def __init__(self) -> None:
        super().__init__(INFO, expand_env=False)


class Service(cpi.Service):  # type: ignore[misc]
    """The jobs of one VO. One thread looks after those that were run here, for their callbacks."""

    @_called
    def init_instance(self, _state: Any, url: Any, session: Any) -> Any:
        self._url = url
        self._set_session(session)
        self.ours = saga.job.Service(str(url))
        self.ours.look()  # who is not logged in hears it here
        self.watched: dict[Job, Any] = {}
        """Each with radical.saga's own object, which would be dropped with its callbacks."""
        self._closed = threading.Event()
        threading.Thread(target=self._look_after, name="jobs of the grid", daemon=True).start()
        return self.get_api()

    def _look_after(self) -> None:
        while not self._closed.wait(LOOK_S):
            for job in [*self.watched]:
                try:
                    if job.get_state() in rs.job.FINAL:
                        del self.watched[job]
                except rs.SagaException as error:  # nobody answers now; the jobs go on
                    log.warning("the states of jobs are not known: %s", error.message)
                    break

    def close(self) -> None:
        self._closed.set()

    @_called
    def get_url(self) -> Any:
        return self._url

    @_called
    def create_job(self, description: Any) -> Any:
        return self._job(self.ours.create_job(words.description(description.as_dict())), description)

    @_called
    def run_job(self, command: str, host: str | None) -> Any:
        description = rs.job.Description()
        description.set_attribute(rs.job.EXECUTABLE, command)
        description.set_attribute(rs.job.CANDIDATE_HOSTS, [host] if host else [])
        job = self.create_job(description)
        job.run()
        return job

    @_called
    def get_job(self, job_id: str) -> Any:
        return self._job(self.ours.get_job(job_id), None)

    @_called
    def list(self) -> Sequence[str]:
        return self.ours.list()

    def _job(self, ours: saga.job.Job, description: Any) -> Any:
        return rs.job.Job(_adaptor=self._adaptor, _adaptor_state={"service": self, "ours": ours, "description": description})

    def container_run(self, jobs: Sequence[Any]) -> None:
        for job in jobs:
            job.run()

    def container_wait(self, jobs: Sequence[Any], mode: Any, timeout: float) -> Any:
        """Return a job that has ended when all have, or any; None if time is over before."""
        end_s = time.monotonic() + timeout
        while True:
            ended = [job for job in jobs if job.state in rs.job.FINAL]
            if len(ended) >= (len(jobs) if mode == rs.ALL else 1):
                return ended[0]
            if (timeout >= 0 and time.monotonic() >= end_s) or self._closed.wait(LOOK_S):
                return None

    def container_cancel(self, jobs: Sequence[Any], timeout: float) -> None:
        for job in jobs:
            job.cancel(timeout)

    def container_get_states(self, jobs: Sequence[Any]) -> Sequence[str]:
        return [job.state for job in jobs]


def _text(output: object) -> str:
    assert isinstance(output, bytes)  # the adaptor has no interactive jobs
    return output.decode(errors="replace")


def _attribute(name: str) -> Any:
    """Make the method that tells an attribute of our job; before the job has begun it has none."""

    def get(self: Job) -> Any:
        return getattr(self.ours, name) if self.ours.job_id else None

    get.__name__ = f"get_{name}"
    return _called(get)


class Job(cpi.Job):  # type: ignore[misc]
    """One job."""

    @_called
    def init_instance(self, state: dict[str, Any]) -> Any:
        self.ours: saga.job.Job = state["ours"]
        self._service: Service = state["service"]
        self._description = state["description"]
        self._told = rs.job.NEW
        self._telling = threading.RLock()
        self._set_container(self._service)
        return self.get_api()

    get_id = _attribute("id")
    get_exit_code = _attribute("exit_code")
    get_created = _attribute("created")
    get_started = _attribute("started")
    get_finished = _attribute("finished")
    get_execution_hosts = _attribute("execution_hosts")
    get_log = _attribute("state_detail")

    @_called
    def get_description(self) -> Any:
        return self._description

    @_called
    def get_name(self) -> str | None:
        return self._description.name if self._description is not None else None

    @_called
    def get_service_url(self) -> Any:
        return self._service.get_url()

    @_called
    def get_state(self) -> str:
        """Callbacks hear of a change from whoever sees it first."""
        with self._telling:
            state = str(self.ours.state)
            if state == rs.job.RUNNING and self.ours.started is None:
                state = rs.job.PENDING
            if state != self._told and (api := self.get_api()) is not None:
                self._told = state
                api._attributes_i_set("state", state, api._UP)  # noqa: SLF001  # radical.saga's way for adaptors
            return state

    @_called
    def get_stdout(self) -> str:
        return _text(self.ours.stdout)

    @_called
    def get_stderr(self) -> str:
        return _text(self.ours.stderr)

    @_called
    def run(self) -> None:
        if (folder := self.ours.working_directory) and self._service.ours.reaches(os.path.realpath(folder)):
            saga.filesystem.Directory(folder, saga.CREATEPARENTS)
        self.ours.run()
        self._service.watched[self] = self.get_api()

    @_called
    def wait(self, timeout: float) -> bool:
        self.ours.wait(timeout)
        return self.get_state() in rs.job.FINAL

    @_called
    def cancel(self, timeout: float | None) -> None:
        if timeout is None or timeout < 0:
            self.ours.cancel()
        else:
            self.ours.cancel(timeout)

    @_called
    def suspend(self) -> None:
        self.ours.suspend()

    @_called
    def resume(self) -> None:
        self.ours.resume()

    @_called
    def signal(self, number: int) -> None:
        self.ours.signal(number)
