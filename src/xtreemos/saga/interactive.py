"""An interactive job: a foreground job of `xos run`, whose standard streams are pipes of this program."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import logging
import os
import secrets
import subprocess
import threading
from collections.abc import Iterator
from typing import IO, Any

from xtreemos.jobs import reports
from xtreemos.jobs.client import Jobs
from xtreemos.jobs.model import Job, State, state_of
from xtreemos.jobs.script import Wanted
from xtreemos.saga.errors import IncorrectState, of_files


class Pipe(io.FileIO):
    """A standard stream of a running job. It has no buffer and no lock, so a read that waits blocks no other call."""

    def read(self, size: int | None = -1) -> bytes:
        """Wait for output, and return at most `size` bytes; for -1, all until the job's end. The end is b""."""
        with self._errors():
            return super().read(size)

    def write(self, data: Any) -> int:
        """Pass all of these bytes, or this text, to the job. Raises IncorrectState if it reads no more."""
        left = memoryview(data.encode() if isinstance(data, str) else data).cast("B")
        size = len(left)
        with self._errors():
            while left:
                left = left[super().write(left) :]
        return size

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except BrokenPipeError as error:
            raise IncorrectState("the job reads no more input") from error
        except ValueError as error:
            raise IncorrectState("the stream is closed" if self.closed else "the stream goes the other way") from error
        except OSError as error:
            raise of_files(error) from error


def _pipe(file: IO[bytes] | None) -> Pipe:
    assert file is not None
    with file:
        return Pipe(os.dup(file.fileno()), file.mode)


class Connection:
    """The `xos run` of one job. When this program ends, a job that still runs gets SIGHUP."""

    def __init__(self, jobs: Jobs, wanted: Wanted) -> None:
        """Start the job, and wait until it has reported its id. Raises XosError if it does not start."""
        mark = f"saga-job-{secrets.token_hex(8)} "
        argv, env = jobs.foreground_command(dataclasses.replace(wanted, setup=f'echo "{mark}$XOS_JOB" >&2\n'))
        process = subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0)
        self.stdin, self.stdout, self.stderr = map(_pipe, (process.stdin, process.stdout, process.stderr))
        _guard(process)
        self._process, self._label = process, wanted.label
        messages = []
        while (line := self.stderr.readline()) and mark.encode() not in line:
            messages.append(line)
        if not line:
            self.close()
            raise reports.last_error(process.wait(), b"".join(messages))
        self.job = line.split()[-1].decode()
        for message in messages:
            logging.getLogger(__name__).warning("%s", message.decode(errors="replace").strip())

    def status(self) -> Job:
        """Return what `xos run` tells of the job, which is less than a listing does. It ends as its program has ended."""
        if (code := self._process.returncode) is None:
            return Job(self.job, State.AWAY, self._label)
        ended = {"code": code} if code >= 0 else {"signal": -code}
        return Job(
            self.job, state_of({"state": "exited", "exit": ended}), self._label, code=ended.get("code"), signal=ended.get("signal")
        )

    def close(self) -> None:
        """Close the three streams."""
        for pipe in (self.stdin, self.stdout, self.stderr):
            pipe.close()


def _guard(process: subprocess.Popen[bytes]) -> None:
    """Hang up on `xos run` when this program ends, even by SIGKILL: a shell waits for the end of a pipe that only this program holds."""
    argv = ["/bin/sh", "-c", 'read _; kill -s HUP "$0"; kill -s CONT "$0"', str(process.pid)]
    watcher = subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    )

    def wait() -> None:
        with watcher:
            process.wait()
            watcher.kill()

    threading.Thread(target=wait, name="SAGA interactive job", daemon=True).start()
