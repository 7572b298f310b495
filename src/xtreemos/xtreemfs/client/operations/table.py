"""All operations of a mount, for the FUSE layer: each group of them gives a table. Poll is left to the kernel."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.attributes import Attrs, Xattrs
from xtreemos.xtreemfs.client.operations.files import Files, Opening
from xtreemos.xtreemfs.client.operations.folders import Folders
from xtreemos.xtreemfs.client.operations.handles import Handler, Handles, Leases
from xtreemos.xtreemfs.client.operations.locks import Locks
from xtreemos.xtreemfs.client.operations.moves import Moves
from xtreemos.xtreemfs.client.operations.names import Names, Renames
from xtreemos.xtreemfs.client.operations.ranges import Copies, Holes
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.driver import Session as Kernel
from xtreemos.xtreemfs.fuse.handlers import Answer, Handlers


class Operations(Handlers):
    """The handlers of one mount, and the groups that others use."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._ioctls: dict[int, Callable[[m.Ioctl], Answer[m.IoctlReply]]] = {}
        self.handles = handles = Handles(client)
        leases, moves, folders = Leases(handles), Moves(handles), Folders(handles)
        names = Names(handles, moves, folders)
        files, attributes = Files(handles, leases), Attrs(handles, leases)
        self.files, self.prefetch = files, folders.prefetch
        self.opening, self.locks = Opening(handles, leases, names), Locks(handles, attributes)
        groups = (
            folders, names, Renames(handles, leases, names, moves), self.opening, files, Holes(handles, leases),
            Copies(handles, leases, files), attributes, Xattrs(handles, attributes), self.locks,
        )  # fmt: skip
        for group in groups:
            self.add(group.handlers())

    def add(self, handlers: Mapping[str, Handler]) -> None:
        """Answer these operations."""
        for name, handler in handlers.items():
            setattr(self, name, handler)

    def offer_ioctl(self, command: int, handler: Callable[[m.Ioctl], Answer[m.IoctlReply]]) -> None:
        """Answer an ioctl on all files and folders."""
        self._ioctls[command] = handler

    def ioctl(self, request: m.Ioctl) -> Answer[m.IoctlReply]:
        return self._ioctls.get(request.cmd, super().ioctl)(request)

    def init(self, session: Kernel) -> None:
        self.client.connect(session)

    def destroy(self) -> None:
        self.client.connect(None)
