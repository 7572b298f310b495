"""The phases of one run in a lab: the stream under faults, the wait for its jobs, and the collection of the history."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from instruments.fsgrid import wait_for
from instruments.jobfaults import check, kinds, plan, plants
from instruments.jobfaults.history import Action, Aftermath, History, Submission
from instruments.jobfaults.injector import Injector
from instruments.jobfaults.stream import RETRY_S, Stream
from instruments.jobfaults.survey import Survey
from instruments.jobfaults.testbed import COMMAND_S, POLL_S, Testbed
from instruments.jobfaults.witness import Witness
from instruments.lablogs import copy_logs

SETTLE_TIMEOUTS_MAX = 5
"""A job that restarts for ever always makes progress, so the wait for the jobs ends after this many timeouts in any case."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The parameters of a run; `--help` explains them."""

    seed: int
    core_count: int
    duration_s: float
    submissions_max: int | None
    in_flight: int
    calm_s: float
    timeout_s: float
    kinds: tuple[kinds.Kind, ...]


class Trial:
    """One run. It leaves the lab's logs and the jobs' rows in `folder`."""

    def __init__(self, testbed: Testbed, settings: Settings, folder: Path) -> None:
        self._testbed, self._settings, self._folder = testbed, settings, folder
        self._over, self._given_up, self._finished = threading.Event(), threading.Event(), threading.Event()
        self._injector = Injector(testbed, self._over)
        self._witness = Witness(testbed, self._injector.notify)
        self._stream = Stream(testbed, self._injector.notify, over=self._over, given_up=self._given_up)
        self._survey = Survey(testbed)

    def with_faults(self) -> History:
        """Run the stream under the seed's faults."""
        settings = self._settings
        with self._watched() as pool:
            users = self._start_users(pool, kinds.orders(settings.seed, settings.kinds))
            planned = plan.faults(settings.seed, core_count=settings.core_count, calm_s=settings.calm_s)
            faults = pool.submit(self._injector.follow, planned)
            migrations = pool.submit(self._injector.migrate, settings.seed)
            while not self._is_long_enough() and not wait([*users, faults, migrations], POLL_S).done:
                continue
            self._over.set()
            faults.result()
            self._testbed.say("all faults have ended")
            submissions = self._settle([*users, migrations])
            aftermath = self._wait_clean()
        return self._history(submissions, aftermath)

    def with_plants(self) -> History:
        """Run each kind once without faults, beside the planted errors."""
        with self._watched() as pool:
            doomed = pool.submit(self._stream.carry_out, plants.DOOMED)
            wait_for(self._witness.processes, "the first program", COMMAND_S)
            self._injector.strike(plan.Planned(0, Action.POWER, (plants.NODE,), 0))
            doomed.result(COMMAND_S)
            chosen = self._settings.kinds + plants.KINDS
            submissions = self._settle(
                self._start_users(pool, itertools.islice(kinds.orders(self._settings.seed, chosen), len(chosen)))
            )
            if not check.is_clean(aftermath := self._wait_clean()):
                raise RuntimeError(f"the grid is not clean before the orphans are planted: {aftermath}")
            with plants.spoiled(self._testbed):
                aftermath = self._survey.aftermath()
        return self._history(submissions, aftermath)

    @contextlib.contextmanager
    def _watched(self) -> Iterator[ThreadPoolExecutor]:
        """Yield a pool in which the witness runs. Afterwards end all threads, and copy the logs."""
        with ThreadPoolExecutor(self._settings.in_flight + 3) as pool:  # also for the witness, the faults and the migrations
            witness = pool.submit(self._witness.watch, self._finished)
            try:
                yield pool
            finally:
                for event in self._over, self._given_up, self._finished:
                    event.set()
                copy_logs(self._testbed.name, self._folder)
            witness.result()

    def _start_users(self, pool: ThreadPoolExecutor, orders: Iterator[kinds.Order]) -> list[Future[None]]:
        return [pool.submit(self._stream.work, orders) for _ in range(self._settings.in_flight)]

    def _is_long_enough(self) -> bool:
        wanted = self._settings.submissions_max
        return self._testbed.now_s() > self._settings.duration_s or (
            wanted is not None and self._stream.acknowledged_count() >= wanted
        )

    def _settle(self, users: list[Future[None]]) -> list[Submission]:
        """Wait until all submissions have ended or nothing moves any more. Return them with their jobs."""
        began_s, timeout_s = self._testbed.now_s(), self._settings.timeout_s
        while wait(users, POLL_S).not_done:
            progress_s = max(began_s, self._witness.progress_s, self._stream.progress_s)
            if self._testbed.now_s() > min(progress_s + timeout_s, began_s + SETTLE_TIMEOUTS_MAX * timeout_s):
                break
        self._over.set()
        rows = self._survey.rows()  # before a hung foreground job ends with its command
        (self._folder / "jobs.json").write_text(json.dumps(rows, indent=1))
        self._given_up.set()
        for user in users:
            user.result()
        submissions = [self._survey.with_jobs(one, rows) for one in self._stream.submissions]
        self._survey.end_known_jobs(submissions, rows)
        return sorted(submissions, key=lambda one: one.order.number)

    def _wait_clean(self) -> Aftermath:
        self._testbed.say("all submissions are over; waiting for a healthy grid without orphans")
        deadline_s = self._testbed.now_s() + self._settings.timeout_s
        while not check.is_clean(aftermath := self._survey.aftermath()) and self._testbed.now_s() < deadline_s:
            time.sleep(RETRY_S)
        return aftermath

    def _history(self, submissions: list[Submission], aftermath: Aftermath) -> History:
        self._testbed.say("reading the results")
        faults = sorted(self._injector.faults, key=lambda one: one.began_s)
        return History(tuple(self._survey.with_results(submissions)), tuple(faults), self._witness.processes(), aftermath)
