"""Calls that go on beside the program, and containers that wait for many of them and of jobs.

The standard has three forms of each method. Here the plain one is the method, and a task makes the others of it:

    copying = Task(file.copy, "xos://physics/files/data/big").run()
    ...
    copying.wait()
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable
from typing import Any, Generic, Protocol, Self, TypeVar

from xtreemos.saga.attributes import SagaObject
from xtreemos.saga.errors import DoesNotExist, IncorrectState, Timeout
from xtreemos.saga.model import State, WaitMode

T = TypeVar("T")
FOREVER = -1.0
LOOK_S = 0.25
"""Between two looks at things of which one is to end."""


class Waitable(Protocol):
    """A task or a job."""

    @property
    def object_id(self) -> str:
        """Its name in this program."""

    @property
    def state(self) -> State:
        """Where it is."""

    def run(self) -> Any:
        """Begin."""

    def wait(self, timeout: float = FOREVER) -> bool:
        """Wait until it has ended; tell whether it has."""

    def cancel(self, timeout: float = 0.0) -> None:
        """End it."""


class Task(SagaObject, Generic[T]):
    """A call in a thread of its own."""

    def __init__(self, function: Callable[..., T], *args: Any, **named: Any) -> None:
        self._call: Callable[[], T] = functools.partial(function, *args, **named)
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._state = State.NEW
        self._result: T | None = None
        self.exception: BaseException | None = None
        """What the call raised."""
        self.object = getattr(function, "__self__", None)
        """Whose method it is."""

    @property
    def state(self) -> State:
        """Where it is."""
        return self._state

    def run(self) -> Self:
        """Begin. Raises IncorrectState if it has."""
        with self._lock:
            if self._state != State.NEW:
                raise IncorrectState("the task has begun already")
            self._state = State.RUNNING
        threading.Thread(target=self._work, name=self.object_id, daemon=True).start()
        return self

    def _work(self) -> None:
        try:
            result, error = self._call(), None
        except BaseException as found:  # noqa: BLE001  # it is raised where the result is asked for
            result, error = None, found
        with self._lock:
            if self._state == State.RUNNING:
                self._result, self.exception = result, error
                self._state = State.FAILED if error else State.DONE
        self._ended.set()

    def wait(self, timeout: float = FOREVER) -> bool:
        """Wait until it has ended, so many seconds or (below 0) for ever; tell whether it has."""
        if self._state == State.NEW:
            raise IncorrectState("the task has not begun", "call run() first")
        return self._ended.wait(None if timeout < 0 else timeout)

    def cancel(self, timeout: float = 0.0) -> None:
        """Want its result no more. What the call does at the moment it does to its end: threads cannot be stopped."""
        del timeout
        with self._lock:
            if self._state == State.NEW:
                raise IncorrectState("the task has not begun")
            if self._state == State.RUNNING:
                self._state = State.CANCELED
                self._ended.set()

    @property
    def result(self) -> T:
        """What the call returned, when it has. Raises what it raised."""
        self.wait()
        self.rethrow()
        if self._state == State.CANCELED:
            raise IncorrectState("the task was cancelled")
        return self._result  # type: ignore[return-value]  # it is one by now

    def rethrow(self) -> None:
        """Raise what the call raised, if it did."""
        if self.exception is not None:
            raise self.exception


def _has_ended(task: Waitable) -> bool:
    """Ask by `wait`, because the `state` of a job blocks and fails during an outage."""
    try:
        return task.wait(0)
    except IncorrectState:  # another thread may still run it
        return False


class TaskContainer(SagaObject):
    """Tasks and jobs, to be run and waited for together."""

    def __init__(self) -> None:
        self._tasks: dict[str, Waitable] = {}

    @property
    def size(self) -> int:
        """How many there are."""
        return len(self._tasks)

    @property
    def tasks(self) -> list[Waitable]:
        """All of them."""
        return [*self._tasks.values()]

    @property
    def states(self) -> list[State]:
        """Where each one is, in the order of `tasks`."""
        return [task.state for task in self.tasks]

    def get_task(self, task_id: str) -> Waitable:
        """Return the one that `add` gave this name."""
        if (task := self._tasks.get(task_id)) is None:
            raise DoesNotExist(f"there is no task {task_id}")
        return task

    def add(self, task: Waitable) -> str:
        """Take one; return its name here."""
        self._tasks[task.object_id] = task
        return task.object_id

    def remove(self, task: Waitable | str) -> Waitable:
        """Forget a task, given as itself or by the name from `add`, and return it. The task goes on."""
        task_id = task if isinstance(task, str) else task.object_id
        if (removed := self._tasks.pop(task_id, None)) is None:
            raise DoesNotExist(f"there is no task {task_id}")
        return removed

    def run(self) -> None:
        """Begin with all."""
        for task in self._some():
            task.run()

    def cancel(self, timeout: float = 0.0) -> None:
        """End all."""
        for task in self._some():
            task.cancel(timeout)

    def wait(self, timeout: float = FOREVER, mode: WaitMode | float = WaitMode.ALL) -> Waitable:
        """Wait until all have ended, or one; take it out of the container and return it. The mode may also come first.

        Raises:
            Timeout: they have not.
        """
        if isinstance(timeout, WaitMode):
            timeout, mode = FOREVER if isinstance(mode, WaitMode) else mode, timeout
        end_s = time.monotonic() + timeout if timeout >= 0 else float("inf")
        while not (ended := self._take_ended(WaitMode(int(mode)))):
            if time.monotonic() >= end_s:
                raise Timeout(f"not ended within {timeout:g} s")
            threading.Event().wait(LOOK_S)
        return ended

    def _take_ended(self, mode: WaitMode) -> Waitable | None:
        """Other threads may add and take tasks meanwhile. Each task goes to one of them, because `pop` is atomic."""
        tasks = self._some()
        ends = [task for task in tasks if _has_ended(task)]
        if mode == WaitMode.ALL and len(ends) < len(tasks):
            return None
        return next((task for task in ends if self._tasks.pop(task.object_id, None) is not None), None)

    def _some(self) -> list[Waitable]:
        if not (tasks := self.tasks):
            raise DoesNotExist("the container is empty")
        return tasks
