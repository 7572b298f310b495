"""What a mount for backups (`--backup`) has beyond others: the authority of a core node, and control methods for `node/backup`.

Such a mount shows owners by the numbers of a `Manifest`, whatever accounts the machine has. So a backup does not depend on the node that
made it, and a recovery maps each number to a name, and the name to the new VO's number.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Literal

import msgspec

from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable, UsageError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.vo.records.sites import CORE_SITE
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.volumes import mrcs_for
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.errors import VolumeUnknown
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import NOBODY, Principal, VolumeRecord
from xtreemos.xtreemfs.protocol import backup as pb
from xtreemos.xtreemfs.protocol import calls, messages
from xtreemos.xtreemfs.protocol import snapshots as ps

CALL_S: Final = 30.0
KNOWN_S: Final = 15.0


def check_site(state: State, name: str, site: str) -> None:
    """Refuse a recovery that would put a volume's files elsewhere than at `site`; "" allows any. Raises UsageError, NotFound."""
    record = state.volumes.get(name)
    if record is not None and not record.removed and site not in ("", present := record.site or CORE_SITE):
        raise UsageError(
            f"volume {name} is to be recovered at site {site[:64]}, but exists at site {present}",
            f"name the volume and add --site {present}; the backup then becomes a new folder in it if it has files",
        )
    if site not in ("", CORE_SITE) and site not in state.heads:
        raise NotFound(
            f"volume {name} is to be recovered at site {site[:64]}, but the VO has no such site with heads",
            f"create the site first, or name the volume and add --site SITE or --site {CORE_SITE}",
        )


class ManifestIdentities:
    """The `Identities` of a mount for backups."""

    plain = True

    def __init__(self) -> None:
        self._numbers: dict[tuple[str, str], int] = {}

    def use(self, principals: Iterable[Principal]) -> None:
        """Show users and groups by these numbers from now on."""
        self._numbers = {(row.kind, row.name): row.number for row in principals}

    async def tickets(self, uid: int) -> Sequence[bytes]:  # noqa: ARG002  # only root reaches this mount
        """See `Identities`."""
        return (pb.CORE_TICKET,)

    def awaits_ticket(self, uid: int) -> bool:  # noqa: ARG002  # the interface
        """See `Identities`."""
        return False

    def at_work(self) -> Iterable[int]:
        """See `Identities`."""
        return ()

    def local_id(self, kind: Literal["u", "g"], name: str) -> int:
        """See `Identities`."""
        return self._numbers.get((kind, name), NOBODY)

    def name_of(self, kind: Literal["u", "g"], number: int) -> str | None:  # noqa: ARG002  # the interface
        """See `Identities`: `BackupService` has made all principals of the manifest known, so no other number has a name."""
        return None


class BackupService:
    """The control methods. They work on one volume at a time: `backup.describe` and `backup.recreate` choose the owners' numbers."""

    def __init__(self, client: Client, identities: ManifestIdentities) -> None:
        self._client, self._identities = client, identities
        self._changed = asyncio.Event()
        client.directory.on_change(lambda _state: self._changed.set())

    def methods(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {
            "backup.volumes": self._volumes,
            "backup.snapshots": self._snapshots,
            "backup.snapshot": self._snapshot,
            "backup.rmsnapshot": self._remove_snapshot,
            "backup.describe": self._describe,
            "backup.done": self._done,
            "backup.recreate": self._recreate,
            "backup.limit": self._limit,
        }

    async def _volumes(self, _call: ServerCall) -> list[pb.LiveVolume]:
        """List all volumes but the volatile ones."""
        await self._synced()
        records = (row for row in self._client.directory.state.volumes.values() if not row.policy.volatile)
        return [
            pb.LiveVolume(row.name, row.id, row.owner, row.created_at, row.former_owners)
            for row in records
            if not row.removed and not row.pending
        ]

    async def _snapshots(self, call: ServerCall) -> dict[str, int]:
        """List the snapshots of a volume {name}, each with its time in nanoseconds since 1970."""
        record = await self._record(call)
        body = await self._ask(record.mrc, "mrc.snapshots", lambda who: ps.ListSnapshots(who, record.name))
        return {row.name: row.made_ns for row in calls.answer_of(body, ps.SnapshotList).rows}

    async def _snapshot(self, call: ServerCall) -> ps.SnapshotRow:
        """Make a {snapshot} of a volume {name}; answer when this mount shows it."""
        record, name = await self._record(call), str(call.params["snapshot"])
        body = await self._ask(record.mrc, "mrc.snapshot", lambda who: ps.MakeSnapshot(who, record.name, name))
        await self._wait(record.name, lambda now: now.snapshots_until > record.snapshots_until)
        return calls.answer_of(body, ps.SnapshotRow)

    async def _remove_snapshot(self, call: ServerCall) -> None:
        """Remove a {snapshot} of a volume {name}."""
        record, name = await self._record(call), str(call.params["snapshot"])
        await self._ask(record.mrc, "mrc.rmsnapshot", lambda who: ps.RemoveSnapshot(who, record.name, name))

    async def _describe(self, call: ServerCall) -> pb.Manifest:
        """Answer the manifest of a volume {name}, and show owners by its numbers."""
        record = await self._record(call)
        manifest = calls.answer_of(await self._ask(record.mrc, "mrc.describe", lambda _who: pb.Describe(record.name)), pb.Manifest)
        if (manifest.name, manifest.owner, manifest.kind) != (
            record.name,
            record.owner,
            record.kind,
        ):  # a recovery would believe it
            raise PermissionRefused(f"the metadata server on {record.mrc} describes another volume than {record.name}")
        self._map(record.mrc, manifest.principals, manifest.principals)
        return msgspec.structs.replace(manifest, site=record.site)  # a head has no say in that

    async def _done(self, call: ServerCall) -> None:
        """Note that a volume {name} is backed up as it was {at} a time."""
        record = await self._record(call)
        await self._ask(record.mrc, "mrc.backedup", lambda _who: pb.BackedUp(record.name, int(call.params["at"])))

    async def _recreate(self, call: ServerCall) -> None:
        """Have the volume of a {manifest}, at its own or another {site}, and show owners by the manifest's numbers."""
        manifest = msgspec.convert(call.params["manifest"], pb.Manifest)
        site = str(call.params["site"]) or manifest.site
        manifest = msgspec.structs.replace(manifest, site="" if site == CORE_SITE else site)
        await self._synced()
        directory = self._client.directory
        check_site(directory.state, manifest.name, site)
        if (known := directory.state.volumes.get(manifest.name)) is None or known.removed:
            known = await self._create(manifest)
        await self._wait(manifest.name, lambda now: now.id == known.id and now.pending is None)
        check_site(directory.state, manifest.name, site)  # a log-in may have been faster, and an older server ignores the site
        made = await self._recreate_at(known.mrc, manifest)
        if made.record.policy.encrypt and not known.policy.encrypt:  # the server has replaced an empty home
            await self._wait(manifest.name, lambda now: now.id == made.record.id)
        elif made.record.id != known.id:
            raise TryLater(f"volume {manifest.name} was removed in the same moment", "repeat the command")
        self._map(known.mrc, manifest.principals, made.principals)

    async def _create(self, manifest: pb.Manifest) -> VolumeRecord:
        failure = Unreachable("this VO has no metadata server", "see `xos status`")
        for mrc in mrcs_for(self._client.directory.state, manifest.name):
            try:
                return (await self._recreate_at(mrc, manifest)).record
            except Unreachable as error:
                failure = error
        raise failure

    async def _recreate_at(self, mrc: str, manifest: pb.Manifest) -> pb.Recreated:
        return calls.answer_of(await self._ask(mrc, "mrc.recreate", lambda _who: pb.Recreate(manifest)), pb.Recreated)

    async def _limit(self, call: ServerCall) -> None:
        """Set the quota of a volume {name}, or of a {user} in it: {bytes_max, files_max}."""
        record, said = await self._record(call), call.params
        limits = str(said["user"]), int(said["bytes_max"]), int(said["files_max"])
        await self._ask(record.mrc, "mrc.setquota", lambda who: messages.SetQuota(who, record.name, *limits))

    def _map(self, mrc: str, shown: Sequence[Principal], stored: Sequence[Principal]) -> None:
        """Show the principals that the metadata server has `stored` by the numbers of their namesakes in `shown`."""
        self._identities.use(shown)
        principals = self._client.session_at(mrc).principals
        principals.relearn()
        principals.learn((), stored)

    async def _record(self, call: ServerCall) -> VolumeRecord:
        await self._synced()
        name = str(call.params["name"])
        record = self._client.directory.state.volumes.get(name)
        if record is None or record.removed:
            raise VolumeUnknown(f"there is no volume {name[:64]!r}", "`xos fs volumes` lists them")
        return record

    async def _synced(self) -> None:
        try:
            async with asyncio.timeout(KNOWN_S):
                await self._client.directory.wait_synced()
        except TimeoutError:
            raise Unreachable("the VO's directory does not answer", "see `xos status`") from None

    async def _wait(self, name: str, is_new: Callable[[VolumeRecord], bool]) -> None:
        """Wait until the directory shows a change of a volume."""
        try:
            async with asyncio.timeout(KNOWN_S):
                while (record := self._client.directory.state.volumes.get(name)) is None or not is_new(record):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise TryLater(f"the VO's directory does not show the change of volume {name}", "repeat the command") from None

    async def _ask(self, mrc: str, method: str, message: Callable[[messages.Who], msgspec.Struct]) -> Any:
        """Make a call to a metadata server. RemoteError, Unreachable."""
        session = self._client.session_at(mrc)
        try:
            peer = await session.link.wait_peer()
        except FuseError as error:
            raise Unreachable(f"the metadata server on {mrc} does not answer", "see `xos status`") from error
        return await peer.call(method, calls.params(message(await session.who(peer, None, 0))), timeout_s=CALL_S)
