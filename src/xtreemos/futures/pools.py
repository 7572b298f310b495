"""`multiprocessing.Pool` and `ProcessPoolExecutor` with the workers of a `Grid`. Chunks, callbacks and results stay the standard library's."""

from __future__ import annotations

import concurrent.futures.process
import functools
import logging
import multiprocessing.pool
import pickle
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, ClassVar

from xtreemos.futures.grid import Grid

log = logging.getLogger("xtreemos.futures")

Initializer = Callable[..., object] | None
MakeGrid = Callable[[int | None, Initializer, tuple[Any, ...]], tuple[Grid, int]]
"""(workers asked for, initializer, its arguments) -> the executor, and its number of workers."""
_LocalPool = multiprocessing.pool.Pool


class _Call:
    """Arrives as a plain pickle that makes the call when it is loaded. `Grid` itself would send the script's functions whole."""

    def __init__(self, call: Callable[[], object], *, is_packed: bool = False) -> None:
        self._call = call
        self._is_packed = is_packed

    def __reduce__(self) -> tuple[Any, ...]:
        return (self._call, ()) if self._is_packed else (bytes, (pickle.dumps(_Call(self._call, is_packed=True)),))


def _submit(grid: Grid, function: Callable[..., Any], args: Iterable[Any], named: dict[str, Any]) -> Future[Any]:
    call: Any = _Call(functools.partial(function, *args, **named))
    return grid.submit(pickle.loads, call)


def _check(workers: int | None, initializer: Initializer, tasks_max: int | None) -> None:
    if workers is not None and workers < 1:
        raise ValueError("the number of workers must be at least 1")
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if tasks_max is not None:
        log.warning("xos: the limit of %s tasks per child is ignored: workers on the grid are not replaced", tasks_max)


class Pool(multiprocessing.pool.ThreadPool):
    """A pool of threads, each of which hands its tasks to the grid."""

    make_grid: ClassVar[MakeGrid]
    _quick_put: Callable[[Any], None]
    _wait_for_updates = vars(_LocalPool)["_wait_for_updates"]  # every pool looks it up by the name that is now ours

    def __init__(
        self,
        processes: int | None = None,
        initializer: Initializer = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: Any = None,
    ) -> None:
        if Pool not in type(self).__mro__:  # an ordinary ThreadPool calls its base class by the name that is now ours
            _LocalPool.__init__(self, processes, initializer, initargs, maxtasksperchild, context)
            return
        self._state = "INIT"  # the destructor reads it
        _check(processes, initializer, maxtasksperchild)
        self._grid, count = Pool.make_grid(processes, initializer, tuple(initargs))
        _LocalPool.__init__(self, count)

    def _setup_queues(self) -> None:
        super()._setup_queues()  # type: ignore[misc]  # the standard library's own hook for ThreadPool
        put, grid = self._quick_put, self._grid

        def call(*task: Any) -> Any:
            return _submit(grid, *task).result()

        self._quick_put = lambda task: put(task and (*task[:2], call, task[2:], {}))

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # the base class prints a traceback then, if the script has left its pool open
            super().__del__()

    def terminate(self) -> None:
        super().terminate()
        self._grid.kill_workers()

    def join(self) -> None:
        super().join()
        self._grid.shutdown()


class ProcessPoolExecutor(concurrent.futures.ProcessPoolExecutor):
    """Inherits only `map`, and starts no local process."""

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: Any = None,  # noqa: ARG002  # workers have one start method
        initializer: Initializer = None,
        initargs: Iterable[Any] = (),
        *,
        max_tasks_per_child: int | None = None,
    ) -> None:
        _check(max_workers, initializer, max_tasks_per_child)
        self._grid, self._max_workers = Pool.make_grid(max_workers, initializer, tuple(initargs))

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return _submit(self._grid, fn, args, kwargs)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._grid.shutdown(wait, cancel_futures=cancel_futures)

    def kill_workers(self) -> None:
        self._grid.kill_workers()

    terminate_workers = kill_workers

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._grid.__exit__(kind, error, trace)


def install(make_grid: MakeGrid) -> None:
    """Replace the two classes in this process. Every context of multiprocessing looks its pool up when it makes one."""
    Pool.make_grid = make_grid
    vars(multiprocessing.pool)["Pool"] = Pool
    for module in (concurrent.futures, concurrent.futures.process):
        vars(module)["ProcessPoolExecutor"] = ProcessPoolExecutor
