"""One node's part in one group: it keeps a copy of the names until it is the primary, then it is the metadata server.

There is no way back: a server whose place was taken ends its process, and the next one follows.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Any

from xtreemos.errors import PermissionRefused
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Peer, ServerCall
from xtreemos.vo.audit.audit_log import Audit
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.model import MrcRecord, Standby
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.group.following import Following
from xtreemos.xtreemfs.mrc.group.post import read_note
from xtreemos.xtreemfs.mrc.server import Options, Server
from xtreemos.xtreemfs.mrc.store.database import Lock
from xtreemos.xtreemfs.net.listeners import Listeners, serve_until
from xtreemos.xtreemfs.net.tls_client import TlsDialer

log = logging.getLogger(__name__)


class Member:
    """See the module. `start` and `run` as any file server's (`listeners.Serving`)."""

    def __init__(self, options: Options, directory: Directory) -> None:
        """Open the store of a server that has never had standbys: it needs nobody's word.

        The note of the standbys may have been lost together with the store, so `start` decides whether damage ends the server.

        Raises:
            FolderInUse: it cannot start.
        """
        self._options, self._directory = options, directory
        self._group = options.group or directory.node
        self._server: Server | None = None
        if self._group == directory.node and read_note(options.folder) is None:
            try:
                self._server = Server(options, directory)
            except (LogDamaged, StoreBroken) as error:
                log.warning("the store cannot be used: %s", error.line())

    async def start(self) -> None:
        """Serve, if the directory says that these names are kept here, or by nobody."""
        record = self._directory.state.mrcs.get(self._group)
        is_ours = record.node == self._directory.node if record is not None else self._group == self._directory.node
        if self._server is not None and record is not None and (not is_ours or record.standbys or record.term > self._server.post.term):
            server, self._server = self._server, None  # its disk is another one than before
            await server.close()
        if is_ours and self._server is None:
            self._server = Server(self._options, self._directory, record=record)
        if self._server is not None:
            await self._server.start()

    async def run(self) -> None:
        """Follow until it is our turn, then serve; for ever, or until the disk fails or another server takes our place."""
        if self._server is None:
            record, heard_s, is_checked = await self._follow()
            self._server = Server(self._options, self._directory, record=record, heard_s=heard_s, is_checked=is_checked)
            log.info("the names of %s are served from here", self._group)
            await self._server.start()
        await self._server.run()

    async def _follow(self) -> tuple[MrcRecord, float, bool]:
        """Keep a copy until this node has the primary's place.

        Returns the record that says so, when the last primary was heard last, and whether the store's pages were checked.
        """
        options, directory = self._options, self._directory
        lock = Lock(options.folder)
        audit = Audit(options.folder / "audit.jsonl")
        doors = Listeners(directory, audit, socket=options.socket, listen=options.listen, credential=options.credential)
        tls = TlsDialer(directory)

        async def dial(record: MrcRecord) -> Peer:
            if options.site and record.node not in directory.state.heads.get(options.site, ()):  # it would choose our key
                raise PermissionRefused(f"{record.node} is no longer a head of site {options.site}")
            if record.socket and (record.node == directory.node or not doors.has_identity):
                return await rpc.connect_unix(Path(record.socket))
            return await tls.dial(record, doors.identity())

        place = Standby(node=directory.node, address=options.address or options.listen, socket=str(options.socket))
        following = Following(directory, self._group, options.folder, place, dial)

        async def status(call: ServerCall) -> dict[str, Any]:
            if call.caller.kind != "local" or call.caller.uid != 0:
                raise PermissionRefused("that is for root of this machine")
            return {"node": directory.node, "group": self._group, **following.status()}

        renewing = asyncio.create_task(doors.follow_credential(), name="credential")
        try:
            await doors.open({"mrc.status": status})
            return await following.run(), following.heard_s, following.has_store
        finally:
            renewing.cancel()
            await doors.close()
            following.close()
            audit.close()
            lock.close()

    async def close(self) -> None:
        """Serve no more; commit and close everything."""
        if self._server is not None:
            await self._server.close()


async def serve(options: Options, directory: Directory, stop: asyncio.Event) -> None:
    """Be one member of a group until `stop`; everything is durable when it returns. Raises what keeps it from going on."""
    await serve_until(stop, directory, Member(options, directory))
