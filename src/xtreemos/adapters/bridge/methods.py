"""All that a client of the bridge may call. No name from a request is ever looked up anywhere but in this table.

A row only passes its arguments on: what a call means is decided in `xtreemos.saga` and in `adapters.drmaa`. The part of a row's name before the dot is
the class that the request's handle must have. Rows are only ever added, because a library may be older or newer than its bridge.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from xtreemos import __version__, saga
from xtreemos.adapters import drmaa
from xtreemos.saga.filesystem import Directory, File
from xtreemos.saga.job import Description, Job, Service
from xtreemos.saga.namespace import Entry

PROTOCOL: Final = 1
READ_BYTES_MAX: Final = 16 << 20


class Call(saga.Task[Any]):
    """A row of the table as a task. `gives` is the type of its result."""

    def __init__(self, call: Callable[[], Any], gives: str) -> None:
        super().__init__(call)
        self.gives = gives


class Pipe:
    """A standard stream of a job: a live one if the job is interactive, otherwise what it has written so far."""

    def __init__(self, stream: Any) -> None:
        self._stream = io.BufferedReader(io.BytesIO(stream)) if isinstance(stream, bytes) else stream

    def read(self, size: int) -> bytes:
        """Wait for some bytes, and return at most so many; none at the end."""
        some = self._opened().read1 if isinstance(self._stream, io.BufferedIOBase) else self._opened().read
        return bytes(some(_bounded(size)))

    def write(self, data: bytes) -> int:
        """Pass all of it to the job."""
        left = memoryview(data)
        while left:
            left = left[self._opened().write(left) :]
        self._opened().flush()
        return len(data)

    def close(self) -> None:
        """Close it. For standard input, the job sees the end."""
        self._stream.close()

    def _opened(self) -> Any:
        if self._stream.closed:
            raise saga.IncorrectState("the stream is closed")
        return self._stream


CLASSES: Final[dict[str, tuple[type, ...]]] = {
    "session": (saga.Session,),
    "context": (saga.Context,),
    "service": (Service,),
    "description": (Description,),
    "job": (Job,),
    "pipe": (Pipe,),
    "task": (Call, Job),
    "container": (saga.TaskContainer,),
    "file": (File,),
    "directory": (Directory,),
    "drmaa": (drmaa.Session,),
    "entry": (Entry,),
    "attributes": (saga.Attributes,),
    "object": (object,),
}
"""The first one that fits an object is its type."""


@dataclass(frozen=True, slots=True)
class Method:
    """One row. In a type, `?` lets a handle be empty, and `*` stands for all remaining fields."""

    takes: str
    """`name:type` for each argument."""
    gives: str
    function: Callable[..., Any]
    """It gets the handle's object first, unless the row is one of `new` or `bridge`."""


def _bounded(size: int) -> int:
    if size < 0:
        raise saga.BadParameter(f"{size} bytes cannot be read")
    return min(size, READ_BYTES_MAX)


def _restart(service: Service, checkpoint: str) -> Job:
    job = service.jobs.restart(checkpoint)
    service.forget()
    return service.get_job(job)


def _result(task: Call | Job) -> Call:
    if not isinstance(task, Call):
        raise saga.IncorrectState("a job has no result", "ask for its exit code")
    return task


def _type(thing: object) -> str:
    return next(name for name, kinds in CLASSES.items() if isinstance(thing, kinds))


_PLACE: Final = "session:session? url:text flags:flags"
_TRANSFER: Final = "source:text target:text flags:flags"
_PERMISSIONS: Final = "name:text who:text permissions:int flags:flags"

METHODS: Final[dict[str, Method]] = {
    "bridge.hello": Method("", "text*", lambda: [PROTOCOL, __version__]),
    "new.session": Method("default:bool", "session", saga.Session),
    "new.context": Method("type:text", "context", lambda kind: saga.Context(kind or "xos")),
    "new.service": Method("session:session? url:text", "service", lambda session, url: Service(url, session)),
    "new.description": Method("", "description", Description),
    "new.container": Method("", "container", saga.TaskContainer),
    "new.directory": Method(_PLACE, "directory", lambda session, url, flags: Directory(url, flags, session)),
    "new.file": Method(_PLACE, "file", lambda session, url, flags: File(url, flags, session)),
    "new.drmaa": Method("", "drmaa", drmaa.Session),
    "object.get_type": Method("", "text", _type),
    "attributes.set_attribute": Method("name:text value:text", "", lambda it, name, value: it.set_attribute(name, value)),
    "attributes.get_attribute": Method("name:text", "text", lambda it, name: it.get_attribute(name)),
    "attributes.set_vector_attribute": Method("name:text values:text*", "", lambda it, name, values: it.set_vector_attribute(name, values)),
    "attributes.get_vector_attribute": Method("name:text", "text*", lambda it, name: it.get_vector_attribute(name)),
    "attributes.remove_attribute": Method("name:text", "", lambda it, name: it.remove_attribute(name)),
    "attributes.list_attributes": Method("", "text*", lambda it: it.list_attributes()),
    "attributes.find_attributes": Method("patterns:text*", "text*", lambda it, patterns: it.find_attributes(*patterns)),
    "attributes.attribute_exists": Method("name:text", "bool", lambda it, name: it.attribute_exists(name)),
    "attributes.attribute_is_vector": Method("name:text", "bool", lambda it, name: it.attribute_is_vector(name)),
    "attributes.attribute_is_readonly": Method("name:text", "bool", lambda it, name: it.attribute_is_readonly(name)),
    "session.add_context": Method("context:context", "", saga.Session.add_context),
    "session.remove_context": Method("context:context", "", saga.Session.remove_context),
    "session.list_contexts": Method("", "context*", saga.Session.list_contexts),
    "session.close": Method("", "", saga.Session.close),
    "context.set_defaults": Method("", "", saga.Context.set_defaults),
    "description.clone": Method("", "description", Description.clone),
    "service.create_job": Method("description:description", "job", Service.create_job),
    "service.run_job": Method("command:text host:text", "job", Service.run_job),
    "service.list": Method("", "text*", Service.list),
    "service.get_job": Method("id:text", "job", Service.get_job),
    "service.get_self": Method("", "job", Service.get_self),
    "service.get_url": Method("", "text", lambda it: it.url),
    "service.restart": Method("checkpoint:text", "job", _restart),
    "service.close": Method("", "", Service.close),
    "task.run": Method("", "", lambda it: it.run()),
    "task.wait": Method("timeout:real", "bool", lambda it, timeout: it.wait(timeout)),
    "task.cancel": Method("timeout:real", "", lambda it, timeout: it.cancel(timeout)),
    "task.get_state": Method("", "text", lambda it: it.state),
    "task.rethrow": Method("", "", lambda it: it.rethrow()),
    "task.get_result": Method("", "result", _result),
    "job.get_id": Method("", "text", lambda it: it.job_id),
    "job.get_description": Method("", "description", lambda it: it.description.clone()),
    "job.get_state_detail": Method("", "text", lambda it: it.state_detail),
    "job.get_exit_code": Method("", "text", lambda it: it.exit_code),
    "job.suspend": Method("", "", Job.suspend),
    "job.resume": Method("", "", Job.resume),
    "job.signal": Method("number:int", "", Job.signal),
    "job.checkpoint": Method("", "text", Job.checkpoint),
    "job.migrate": Method("description:description?", "", Job.migrate),
    "job.get_stdin": Method("", "pipe", lambda it: Pipe(it.get_stdin())),
    "job.get_stdout": Method("", "pipe", lambda it: Pipe(it.get_stdout())),
    "job.get_stderr": Method("", "pipe", lambda it: Pipe(it.get_stderr())),
    "pipe.read": Method("size:int", "bytes", Pipe.read),
    "pipe.write": Method("data:bytes", "int", Pipe.write),
    "pipe.close": Method("", "", Pipe.close),
    "container.add": Method("task:task", "", saga.TaskContainer.add),
    "container.remove": Method("task:task", "", saga.TaskContainer.remove),
    "container.run": Method("", "", saga.TaskContainer.run),
    "container.wait": Method("mode:int timeout:real", "task", lambda it, mode, timeout: it.wait(timeout, saga.WaitMode(mode))),
    "container.cancel": Method("timeout:real", "", saga.TaskContainer.cancel),
    "container.size": Method("", "int", lambda it: it.size),
    "container.get_tasks": Method("", "task*", lambda it: it.tasks),
    "container.get_states": Method("", "text*", lambda it: it.states),
    "entry.get_url": Method("", "text", lambda it: it.url),
    "entry.get_cwd": Method("", "text", lambda it: it.cwd),
    "entry.get_name": Method("", "text", lambda it: it.name),
    "entry.is_dir": Method("name:text", "bool", Entry.is_dir),
    "entry.is_entry": Method("name:text", "bool", Entry.is_entry),
    "entry.is_link": Method("name:text", "bool", Entry.is_link),
    "entry.read_link": Method("name:text", "text", Entry.read_link),
    "entry.copy": Method(_TRANSFER, "", Entry.copy),
    "entry.link": Method(_TRANSFER, "", Entry.link),
    "entry.move": Method(_TRANSFER, "", Entry.move),
    "entry.remove": Method("name:text flags:flags", "", Entry.remove),
    "entry.get_owner": Method("", "text", lambda it: it.owner),
    "entry.get_group": Method("", "text", lambda it: it.group),
    "entry.permissions_allow": Method(_PERMISSIONS, "", Entry.permissions_allow),
    "entry.permissions_deny": Method(_PERMISSIONS, "", Entry.permissions_deny),
    "entry.permissions_check": Method("who:text permissions:int", "bool", Entry.permissions_check),
    "entry.close": Method("", "", lambda it: it.close()),
    "directory.change_dir": Method("name:text", "", Directory.change_dir),
    "directory.list": Method("pattern:text flags:flags", "text*", lambda it, pattern, flags: it.list(pattern or "*", flags)),
    "directory.find": Method("pattern:text flags:flags", "text*", Directory.find),
    "directory.exists": Method("name:text", "bool", Directory.exists),
    "directory.get_num_entries": Method("", "int", lambda it: it.num_entries),
    "directory.get_entry": Method("number:int", "text", Directory.get_entry),
    "directory.get_size": Method("name:text", "int", Directory.size),
    "directory.is_file": Method("name:text", "bool", Directory.is_file),
    "directory.make_dir": Method("name:text flags:flags", "", Directory.make_dir),
    "directory.open": Method("name:text flags:flags", "file", Directory.open),
    "directory.open_dir": Method("name:text flags:flags", "directory", Directory.open_dir),
    "file.get_size": Method("", "int", lambda it: it.size),
    "file.read": Method("size:int", "bytes", lambda it, size: it.read(_bounded(size))),
    "file.write": Method("data:bytes", "int", File.write),
    "file.seek": Method("offset:int whence:int", "int", File.seek),
    "drmaa.ask": Method("words:text*", "text*", drmaa.Session.answer),
}  # fmt: skip
