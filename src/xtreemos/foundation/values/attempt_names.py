"""The names by which xosd and the mounts tell the attempts on a node apart.

An attempt has the name of its container. The tasks of an array share the container `ARRAY.0`, so each adds the pid of its keeper:
`ARRAY.0+PID`. A keeper is a child of the container's init, and the subreaper of its task (`native/init.c`).
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from xtreemos.foundation.linux.cgroup_paths import path_of_process
from xtreemos.foundation.linux.process_exit import status_fields

ALL_JOBS: Final = "all"
"""A node without root has no control groups, so its mount counts the changes of all programs under this name."""
TRIES: Final = 4
_SHARED: Final = ".0"


def task_name(container: str, keeper: int | None) -> str:
    """Return the name of a task. Without a keeper, the name stands for all tasks of the container."""
    return f"{container}+{keeper}" if keeper else container


def container_in(task: str) -> str:
    """Return the container of a task."""
    return task.partition("+")[0]


def is_shared(name: str) -> bool:
    """Tell whether a name is that of an array's container."""
    return name.endswith(_SHARED)


def covers(name: str, task: str) -> bool:
    """Tell whether a name is that of a task or of its container."""
    return name in (task, container_in(task))


def task_of(thread: int) -> str:
    """Return the name of a thread's task; "" if the thread is in no job, or has ended."""
    for _ in range(TRIES):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # an ancestor may have exited during the walk
            if (group := path_of_process(thread)) is None:
                return ""
            chain = [0, thread]
            while is_shared(group.job) and (parent := _parent_of(chain[-1])) and path_of_process(parent) == group:
                chain.append(parent)
            return task_name(group.job, chain[-2])
    return ""


def main_process_of(thread: int) -> int:
    """Return the first child of the init or keeper above a thread; 0 if there is none. Raises OSError if a process has exited."""
    if (group := path_of_process(thread)) is None:
        return 0
    chain = [thread, thread]
    while (parent := _parent_of(chain[-1])) and path_of_process(parent) == group:
        chain.append(parent)
    reaper = chain[-2 if is_shared(group.job) else -1]
    return int(Path(f"/proc/{reaper}/task/{reaper}/children").read_text().partition(" ")[0] or 0)


def _parent_of(thread: int) -> int:
    return int(status_fields(thread)["PPid"])
