"""SAGA, the Simple API for Grid Applications (GFD.90), on this system.

    from xtreemos import saga

    job = saga.job.Service().run_job("hostname")
    job.wait()
    print(job.exit_code, job.stdout)

Packages are those of the standard: `job`, `namespace`, `filesystem`, `replica`, `stream`, `rpc`; what all use is here. Jobs are `xtreemos.jobs`, files are the mounted ones.
`model.ABSENT` lists what there is not.
"""

import importlib
from typing import Any

from xtreemos.saga import filesystem, job, namespace, replica, stream
from xtreemos.saga.attributes import Attributes, SagaObject
from xtreemos.saga.errors import (
    AlreadyExists,
    AuthenticationFailed,
    BadParameter,
    DoesNotExist,
    IncorrectState,
    IncorrectURL,
    NoSuccess,
    NotThere,
    PermissionDenied,
    SagaException,
    Timeout,
)
from xtreemos.saga.model import ABSENT, Flags, Permission, Seek, State, WaitMode
from xtreemos.saga.session import Context, Session
from xtreemos.saga.task import Task, TaskContainer
from xtreemos.saga.url import Url

NotImplemented = NotThere  # noqa: A001  # the standard's name
OVERWRITE, RECURSIVE, DEREFERENCE, CREATE = Flags.OVERWRITE, Flags.RECURSIVE, Flags.DEREFERENCE, Flags.CREATE
EXCLUSIVE, LOCK, CREATEPARENTS, TRUNCATE = Flags.EXCLUSIVE, Flags.LOCK, Flags.CREATEPARENTS, Flags.TRUNCATE
APPEND, READ, WRITE, READWRITE, BINARY = Flags.APPEND, Flags.READ, Flags.WRITE, Flags.READWRITE, Flags.BINARY
NEW, RUNNING, SUSPENDED, DONE, CANCELED, FAILED = (
    State.NEW,
    State.RUNNING,
    State.SUSPENDED,
    State.DONE,
    State.CANCELED,
    State.FAILED,
)
START, CURRENT, END = Seek.START, Seek.CURRENT, Seek.END
ALL, ANY = WaitMode.ALL, WaitMode.ANY

__all__ = [
    "ALL",
    "ANY",
    "APPEND",
    "BINARY",
    "CANCELED",
    "CREATE",
    "CREATEPARENTS",
    "CURRENT",
    "DEREFERENCE",
    "DONE",
    "END",
    "EXCLUSIVE",
    "FAILED",
    "LOCK",
    "NEW",
    "OVERWRITE",
    "READ",
    "READWRITE",
    "RECURSIVE",
    "RUNNING",
    "START",
    "SUSPENDED",
    "TRUNCATE",
    "WRITE",
    "AlreadyExists",
    "Attributes",
    "AuthenticationFailed",
    "BadParameter",
    "Context",
    "DoesNotExist",
    "Flags",
    "IncorrectState",
    "IncorrectURL",
    "NoSuccess",
    "NotImplemented",
    "Permission",
    "PermissionDenied",
    "SagaException",
    "SagaObject",
    "Seek",
    "Session",
    "State",
    "Task",
    "TaskContainer",
    "Timeout",
    "Url",
    "WaitMode",
    "filesystem",
    "job",
    "namespace",
    "replica",
    "stream",
]


def __getattr__(name: str) -> Any:
    """Import `rpc`, which needs `xtreemos.futures`, at its first use. Say what to use in place of a package that there is not."""
    if name == "rpc":
        return importlib.import_module("xtreemos.saga.rpc")
    if name in ABSENT:
        raise NotThere(f"there is no package saga.{name}", ABSENT[name])
    raise AttributeError(f"module 'xtreemos.saga' has no attribute {name!r}")
