"""What people and xosd ask of a node's mount process apart from files: tickets and homes (root only), volumes and quotas (anybody).

There are two Unix sockets. On the control socket xosd hands over tickets and asks for homes. `users.sock` is for everybody on the machine: the kernel tells
the caller's uid, and the call is made with the ticket which that user gave to the node. A session asks for users without an account here, by xosd,
which names the uid. The MRC decides what is allowed.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import PermissionRefused, RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.vo.records.sites import CORE_SITE
from xtreemos.xtreemfs import health
from xtreemos.xtreemfs.auth.move_orders import order_in
from xtreemos.xtreemfs.auth.node_identities import NodeIdentities, OwnerRoot
from xtreemos.xtreemfs.auth.ticket import peek_ticket
from xtreemos.xtreemfs.client.access import Guard
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.session import updates
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.directory import disk_rules
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.errors import ActorUnknown, HomeCutOff, Untold, VolumeLost, VolumeMoving, VolumePending, VolumeUnknown
from xtreemos.xtreemfs.failover_status import line_of
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Move, VolumeRecord, make_ino, volume_of
from xtreemos.xtreemfs.protocol import calls, messages, snapshots
from xtreemos.xtreemfs.protocol.async_metadata import SetAhead
from xtreemos.xtreemfs.protocol.health import AskHealth, Health
from xtreemos.xtreemfs.protocol.repair import NAMED_MAX, Lacking, Only, OnlyAt, Repairs, together
from xtreemos.xtreemfs.protocol.replicas import SetCopies, SetDisks, SetSiteReplicas, Struck
from xtreemos.xtreemfs.protocol.volume_moves import AskMove, MoveState, MoveVolume

log = logging.getLogger(__name__)

CALL_S = 15.0
COUNT_S = 3.0  # a retried job's output waits for this count, and one metadata server may be on the lost node
MAKE_S = 4.0  # an MRC that has not made a volume by then is left for the next one
KNOWN_S = 10.0  # so long after it was made a volume is in the directory
AGAIN_S = 0.5  # between tries to follow a volume whose metadata server has ended
CUT_OFF_S = 4.0  # a server at another site that has been unreachable for so long is not waited for
FAR_HOME_S = 12.0  # nor one that is silent for so long; xosd gives up after 15 s
HOME_MODE = 0o700
CALLS_EACH_MAX = 64
"""Calls of one uid that are open at a time: each may take a call on the mount's own connection to a metadata server, which has 4,096 for all files."""

_ADMIN_TICKET: ContextVar[bytes] = ContextVar("admin_ticket", default=b"")
"""The parameter `admin` of the call that this task serves: an administrator's ticket, which is used for that call alone and never kept."""


def mrcs_for(state: State, name: str) -> list[str]:
    """Return where a new volume may be made, the best first: each name has its own order, so volumes spread and all nodes choose alike."""
    return sorted(state.mrcs_at(""), key=lambda node: hashlib.sha256(f"{name}\0{node}".encode()).digest(), reverse=True)


async def _after_move(attempt: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a request for a while if its volume is paused for a move."""
    end_s = asyncio.get_running_loop().time() + CALL_S
    while True:
        try:
            return await attempt()
        except RemoteError as error:
            if error.code != VolumeMoving.code or asyncio.get_running_loop().time() > end_s:
                raise
        await asyncio.sleep(AGAIN_S)


class VolumeService:
    """Handlers of both sockets over one mount of the whole VO."""

    def __init__(
        self,
        client: Client,
        identities: NodeIdentities | OwnerRoot,
        mountpoint: Path,
        status: Callable[[], dict[str, Any]],
        guard: Guard,
    ) -> None:
        """Make it. `guard` hears of log-ins and log-outs."""
        self._client = client
        self._guard = guard
        self._identities = identities
        self._mountpoint = mountpoint
        self._status = status
        self._server: rpc.Server | None = None
        self._open = Counter[int]()
        self._told = asyncio.Event()  # of a change of the directory; a new one each time
        client.directory.on_change(self._on_change)

    def _on_change(self, _state: object) -> None:
        self._told.set()
        self._told = asyncio.Event()

    def root_methods(self) -> dict[str, Handler]:
        """`delegate {ticket}`; `leave {user, sid?}`; `home {user, uid}` -> {path, ino}: below the mount. A mount as root has not the last."""
        table: dict[str, Handler] = {"delegate": self._delegate, "leave": self._leave, "renumber": self._renumber}
        return table if isinstance(self._identities, OwnerRoot) else {**table, "home": self._home}

    async def start(self, path: Path) -> None:
        """Listen for everybody of this machine."""
        table: dict[str, Callable[[ServerCall], Awaitable[Any]]] = {
            "volumes": self._volumes, "mkvol": self._mkvol, "rmvol": self._rmvol, "volstat": self._volstat, "setquota": self._setquota,
            "snapshot": self._snapshot, "rmsnapshot": self._rmsnapshot, "snapshots": self._snapshots, "setnights": self._setnights,
            "status": self._tell_status, "events": self._events, "share": self._share, "setahead": self._setahead, "shares": self._shares,
            "setverify": self._setverify, "setowner": self._set_owner, "setsitereplicas": self._set_site_replicas,
            "setcopies": self._setcopies, "struck": self._struck, "repairs": self._repairs, "onlyat": self._only_at,
            "ownonlyat": self._own_only_at, "disks": self._disks, "health": self._health, "paths": self._paths,
            "movevol": self._move_volume, "movestate": self._move_state,
        }  # fmt: skip
        bounded = {name: self._bounded(handler) for name, handler in table.items()}
        self._server = await rpc.serve_unix(path, bounded, mode=0o666, strangers=True)

    def _bounded(self, handler: Handler) -> Handler:
        async def run(call: ServerCall) -> Any:
            uid = self._uid(call)
            if self._open[uid] >= CALLS_EACH_MAX:
                raise TryLater(f"uid {uid} has {CALLS_EACH_MAX} questions open here", "wait for some to end")
            self._open[uid] += 1
            _ADMIN_TICKET.set(bytes(call.params.get("admin") or b""))
            try:
                return await _after_move(partial(handler, call))
            finally:
                self._open[uid] -= 1

        return run

    async def close(self) -> None:
        """Listen no more."""
        if self._server is not None:
            await self._server.close()

    # -- root ------------------------------------------------------------------------------------------------------------

    async def _delegate(self, call: ServerCall) -> Any:
        """Take a user's ticket; a user who acted under an older one, or under none, acts under it from now on."""
        record = bytes(call.params.get("ticket") or b"")
        user = self._identities.delegate(record)
        uid = None if self._identities.plain else self._identities.local_id("u", user)
        for session in self._client.sessions.values():
            had_actor = uid is not None and session.actors.acting(uid) is not None
            session.actors.forget(uid)
            if uid is not None and had_actor and not peek_ticket(record).job:
                session.actors.renew(uid)
        await self._guard.welcome()
        return {}

    async def _renumber(self, _call: ServerCall) -> Any:
        """A member has another uid: answer when the kernel shows it."""
        await self._guard.welcome()
        return {}

    async def _leave(self, call: ServerCall) -> Any:
        """A user's session is about to end; without `sid`: this node may not act for the user any more."""
        await self._guard.leave(str(call.params.get("user")), str(call.params.get("sid") or ""))
        return {}

    async def _home(self, call: ServerCall) -> Any:
        """Return where the user's home is, made if there is none yet."""
        user, uid = str(call.params.get("user")), int(call.params.get("uid") or 0)
        record = self._home_record(user)
        if record is None:
            try:
                record = await self._make(user, uid, lambda who: messages.MakeVolume(who, "", "home", HOME_MODE))
            except RemoteError as error:
                if error.code != errno.errorcode[errno.EEXIST]:
                    raise
                record = await self._heard(lambda: self._home_record(user))  # another node had it made, at another MRC
        self._check_there(record)
        await self._check_reached(record)
        await self._wait_created(record)
        return {"path": str(self._mountpoint / record.name), "ino": make_ino(record.id, 1)}

    async def _check_reached(self, home: VolumeRecord) -> None:
        """Raise HomeCutOff if a home is at another site that does not answer. A failover within this node's site is waited for."""
        state = self._client.directory.state
        here = state.node_sites.get(self._client.directory.node, "") if state.heads else ""
        if home.site == (here if here in state.heads else ""):
            return
        session = self._client.session_at(home.mrc)
        if session.link.peer is not None and session.valid_ns():
            return
        probe = asyncio.ensure_future(session.link.call("mrc.names", messages.Names(()), list[Any], deadline_s=FAR_HOME_S))
        try:
            while not (await asyncio.wait({probe}, timeout=AGAIN_S))[0]:
                if session.link.away_s > CUT_OFF_S:
                    raise HomeCutOff(home.site)
            probe.result()
        except FuseError as error:
            raise HomeCutOff(home.site) from error
        finally:
            await cancel_all([probe])

    async def _wait_created(self, record: VolumeRecord) -> None:
        """Wait until the site to which a volume is assigned has created it. TryLater."""

        def created() -> VolumeRecord | None:
            now = self._client.directory.state.volumes.get(record.name)
            return now if now is not None and now.pending is None else None

        try:
            if record.pending is not None:
                await self._heard(created)
        except TryLater:
            raise VolumePending(record.name, record.site) from None

    def _home_record(self, user: str) -> VolumeRecord | None:
        for record in self._client.directory.state.volumes.values():
            if record.kind == "home" and record.owner == user and not record.removed:
                return record
        return None

    def _mrcs_for(self, name: str) -> list[str]:
        return mrcs_for(self._client.directory.state, name)

    async def _make(self, name: str, uid: int, message: Callable[[messages.Who], messages.MakeVolume]) -> VolumeRecord:
        """Have a volume made by the first MRC that answers; return it when the directory has told of it.

        One that did not answer may have made it, too. The directory takes only the first of a name, and the MRC that comes later withdraws its own, in
        which nobody has been: so there are never two.

        Raises:
            RemoteError: an MRC refuses, or has made it but cannot tell the directory (`Untold`), nor can another one. TryLater: none answers, or the directory does not tell of it.
        """
        untold: RemoteError | None = None
        for mrc in self._mrcs_for(name):
            try:
                async with asyncio.timeout(MAKE_S):
                    made = msgspec.convert(await self._ask(mrc, "mrc.mkvol", uid, message), VolumeRecord)
            except (Unreachable, TimeoutError) as error:
                log.info("the MRC on %s makes no volume for %s, the next is asked: %s", mrc, name, error)
                continue
            except RemoteError as error:
                if error.code != Untold.code:
                    raise
                untold = error
                continue
            return await self._heard(lambda: self._client.directory.state.volume_by_id(made.id))  # noqa: B023  # the loop ends here
        if untold is not None:
            raise untold
        if self._client.directory.state.heads:
            raise TryLater("no core node answers, and only core nodes register new volumes", "existing volumes of this site work on")
        raise TryLater("no metadata server of this VO answers", "see `xos status` on a core node")

    async def _heard(self, find: Callable[[], VolumeRecord | None]) -> VolumeRecord:
        """Wait until the directory has told of a volume or snapshot that was just made."""
        try:
            async with asyncio.timeout(KNOWN_S):
                while (record := find()) is None:
                    await self._told.wait()
        except TimeoutError:
            raise TryLater("it was made, but the directory does not tell of it", "try again soon") from None
        return record

    # -- everybody -------------------------------------------------------------------------------------------------------

    async def _ask(self, mrc: str, method: str, uid: int, message: Callable[[messages.Who], msgspec.Struct]) -> Any:
        """Make a call to an MRC as the user of a local uid. RemoteError with its words; Unreachable."""
        peer, who = await self._actor(mrc, uid)
        try:
            return await peer.call(method, calls.params(message(who)), timeout_s=CALL_S)
        except RemoteError as error:
            if error.code != ActorUnknown.code:
                raise
        self._client.session_at(mrc).actors.forget(uid)  # the session that it was made for has ended; they may have another
        peer, who = await self._actor(mrc, uid)
        return await peer.call(method, calls.params(message(who)), timeout_s=CALL_S)

    async def _actor(self, mrc: str, uid: int) -> tuple[rpc.Peer, messages.Who]:
        session: Session = self._client.session_at(mrc)
        try:
            peer = await session.link.wait_peer()
        except FuseError as error:
            raise Unreachable(f"the metadata server on {mrc} does not answer", "try again later") from error
        if ticket := _ADMIN_TICKET.get():
            try:
                return peer, messages.Who((await session.actors.show(peer, ticket)).actor)
            except RemoteError as error:  # an older MRC takes the role from the user's ordinary ticket
                log.info("the MRC on %s refuses an administrator's ticket: %s", mrc, error)
        return peer, await session.actors.who(peer, uid, uid, 0, 0)

    def _record(self, name: str, *, may_be_lost: bool = False) -> VolumeRecord:
        record = self._client.directory.state.volumes.get(name)
        if record is None or record.removed:
            raise VolumeUnknown(f"there is no volume {name[:64]!r}", "`xos fs volumes` lists them")
        if not may_be_lost:
            self._check_there(record)
            if record.pending is not None:
                raise VolumePending(record.name, record.site)
        return record

    def _check_there(self, record: VolumeRecord) -> None:
        if not self._client.directory.state.is_served(record):
            raise VolumeLost(record.name, record.mrc, record.site)

    def _uid(self, call: ServerCall) -> int:
        uid = call.caller.uid
        if uid == 0:
            uid = int(call.params.get("uid", 0))  # xosd asks for a user who has no shell here
        name = "" if uid is None else self._identities.name_of("u", uid)
        if uid is None or (uid != 0 and (not name or "@" in name)):
            raise UsageError(
                f"uid {uid} is no account of VO {self._client.directory.vo} on this machine",
                f"log in: xos login USER@{self._client.directory.vo}",
            )
        return uid

    async def _volumes(self, call: ServerCall) -> Any:
        """List volumes: rows {name, owner, kind, mrc, path, created_at, width, placement, quota_bytes, copies, spread, names, verify, backed_up_at, account, disks, temporary, site, site_replicas, readers, encrypted}.

        `names`: what is to be said of the volume's metadata server. `disks`: the query in force; "" allows every machine.
        """
        self._uid(call)
        if not await self._client.knows_volumes():
            raise TryLater("this node has not read the VO's list of volumes yet", "see `xos status`")
        mrcs = self._client.directory.state.mrcs
        said = {name: line_of(record, mrcs) for name, record in mrcs.items()}
        found = sorted(self._client.directory.state.volumes.values(), key=lambda record: record.name)
        return [
            {
                "name": record.name, "owner": record.owner, "kind": record.kind, "mrc": record.mrc, "path": str(self._mountpoint / record.name),
                "created_at": record.created_at, "width": record.policy.width, "ahead": record.policy.ahead, "placement": record.policy.placement,
                "quota_bytes": record.policy.quota_bytes, "copies": record.policy.copies, "spread": record.policy.spread,
                "names": said.get(record.mrc, ""), "verify": record.policy.verify, "backed_up_at": record.backed_up_at,
                "account": msgspec.to_builtins(record.account), "disks": disk_rules.query_of(record, self._client.directory.state),
                "temporary": record.is_of_temporary_vo, "site": record.site or CORE_SITE,
                "site_replicas": record.policy.site_replicas, "readers": sorted(record.readers), "encrypted": record.policy.encrypt,
                **({"pending": True} if record.pending else {}), **({"has_end": True} if record.temporary else {}),
            }
            for record in found if not record.removed
        ]  # fmt: skip

    async def _mkvol(self, call: ServerCall) -> Any:
        """Make a shared volume {name, mode, policy, group, temporary, site}; answers {name, path, mrc, site}."""
        name, uid = str(call.params.get("name")), self._uid(call)
        mode, policy = int(call.params.get("mode") or 0o700), dict(call.params.get("policy") or {})
        group, temporary = str(call.params.get("group") or ""), str(call.params.get("temporary") or "")
        site = "" if call.params.get("site") in (None, CORE_SITE) else str(call.params["site"])
        record = await self._make(name, uid, lambda who: messages.MakeVolume(who, name, "shared", mode, policy, group, temporary, site))
        await self._wait_created(record)
        return {"name": record.name, "path": str(self._mountpoint / record.name), "mrc": record.mrc, "site": record.site or CORE_SITE}

    async def _rmvol(self, call: ServerCall) -> Any:
        """Remove a volume {name, force}. With `force` also one that is lost with its MRC: any other one sees to that."""
        name, force = str(call.params.get("name")), bool(call.params.get("force"))
        record = self._record(name, may_be_lost=force)
        mrcs = self._mrcs_for(name)
        is_served = self._client.directory.state.is_served(record) and record.pending is None
        mrc = record.mrc if is_served or not mrcs else mrcs[0]
        await self._ask(mrc, "mrc.rmvol", self._uid(call), lambda who: messages.RemoveVolume(who, record.name, force))
        return {}

    async def _move_volume(self, call: ServerCall) -> Any:
        """Begin to move a volume {name} to {site}, with {force}; or {cancel} its move. The login has signed {order}. Answers {step} of that move, or None if there is none."""
        asked, signed = order_in(call.params, self._client.directory.node), bytes(call.params.get("order") or b"")
        record = self._record(asked.volume, may_be_lost=True)
        message = partial(MoveVolume, name=record.name, site=asked.site, force=asked.force, cancel=asked.cancel, order=signed)
        for mrc in self._mrcs_for(record.name):
            try:
                move = msgspec.convert(await self._ask(mrc, "mrc.movevol", self._uid(call), message), Move | None)
            except Unreachable as error:  # the directory takes only one of the same requests
                log.info("the MRC on %s does not move %s, the next is asked: %s", mrc, record.name, error)
            else:
                return {"step": None if move is None else move.step}
        raise TryLater("no core node answers, and only core nodes move volumes", "see `xos status` on a core node")

    async def _move_state(self, call: ServerCall) -> Any:
        """Say where a volume {name} is: {site, step, moving_to, failure, given_up}, and its server's `MoveState` as {stage, count}; "" if that is not known."""
        record, uid = self._record(str(call.params.get("name")), may_be_lost=True), self._uid(call)
        move, stage, count = record.running_move, "", 0
        try:
            async with asyncio.timeout(COUNT_S):
                body = await self._ask(record.mrc, "mrc.movestate", uid, partial(AskMove, name=record.name))
            stage, count = msgspec.structs.astuple(calls.answer_of(body, MoveState))
        except (XosError, TimeoutError) as error:
            log.debug("%s does not say how far volume %s has moved: %s", record.mrc, record.name, error)
        return {
            "site": record.site or CORE_SITE,
            "step": record.move_step,
            "moving_to": None if move is None else move.site or CORE_SITE,
            "failure": "" if record.move is None else record.move.failure,
            "given_up": () if record.move is None else record.move.given_up,
            "stage": stage,
            "count": count,
        }

    async def _volstat(self, call: ServerCall) -> Any:
        """Use and limits of a volume {name, renews}: rows as protocol.QuotaRow, the volume's own first. UsageError: {user} is nobody who could be in it."""
        record = self._record(str(call.params.get("name")))
        untold, renews = updates.untold_bytes(self._client.inodes, record.id), bool(call.params.get("renews"))
        body = await self._ask(
            record.mrc, "mrc.volstat", self._uid(call), lambda who: messages.VolumeStat(who, record.name, untold, renews)
        )
        rows, user = calls.answer_of(body, messages.Quotas).rows, str(call.params.get("user") or "")
        known = {*self._client.directory.state.members, *(row.user for row in rows)}  # members who have left may still have files
        if user and user not in known and "@" not in user:
            raise UsageError(f"the VO has no member {user[:64]!r}", "`xos vo members` lists them")
        return [msgspec.structs.asdict(row) for row in rows]

    async def _setquota(self, call: ServerCall) -> Any:
        """Limit a volume or one user in it {name, user, bytes_max, files_max}."""
        record = self._record(str(call.params.get("name")))
        user, most, files = (str(call.params.get("user") or ""), int(call.params["bytes_max"]), int(call.params["files_max"]))
        await self._ask(
            record.mrc, "mrc.setquota", self._uid(call), lambda who: messages.SetQuota(who, record.name, user, most, files)
        )
        return {}

    async def _setahead(self, call: ServerCall) -> Any:
        """Say whether names are made asynchronously in a volume {name, on}."""
        record, on = self._record(str(call.params.get("name"))), bool(call.params.get("on"))
        await self._ask(record.mrc, "mrc.setahead", self._uid(call), lambda who: SetAhead(who, record.name, on))
        return {}

    async def _setverify(self, call: ServerCall) -> Any:
        """Say whether every read in a volume is checked against checksums {name, on}."""
        record, on = self._record(str(call.params.get("name"))), bool(call.params.get("on"))
        await self._ask(record.mrc, "mrc.setverify", self._uid(call), lambda who: messages.SetVerify(who, record.name, on))
        return {}

    async def _set_owner(self, call: ServerCall) -> Any:
        """Give a volume to a member {name, user, files_of, after} -> {former, files, after}: see `messages.SetOwner`."""
        record, after = self._record(str(call.params.get("name"))), int(call.params.get("after") or 0)
        user, files_of = str(call.params.get("user")), str(call.params.get("files_of") or "")
        answer = await self._ask(record.mrc, "mrc.setowner", self._uid(call), lambda who: messages.SetOwner(who, record.name, user, files_of, after))
        return msgspec.structs.asdict(calls.answer_of(answer, messages.OwnerSet))

    async def _set_site_replicas(self, call: ServerCall) -> Any:
        """Say whether each site that reads a volume gets a replica of its files {name, on}."""
        record, on = self._record(str(call.params.get("name"))), bool(call.params.get("on"))
        await self._ask(record.mrc, "mrc.setsitereplicas", self._uid(call), lambda who: SetSiteReplicas(who, record.name, on))
        return {}

    async def _setcopies(self, call: ServerCall) -> Any:
        """Say how many copies new files of a volume have {name, copies}, and how far apart {spread}."""
        record, copies, spread = self._record(str(call.params.get("name"))), int(call.params["copies"]), call.params.get("spread") or ""
        if spread not in {"owner", "site", "node", ""}:
            raise UsageError("copies are kept apart by owner, site or node")
        message = partial(SetCopies, name=record.name, copies=copies, spread=spread)  # type: ignore[arg-type]  # it is one of these
        await self._ask(record.mrc, "mrc.setcopies", self._uid(call), message)
        return {}

    async def _disks(self, call: ServerCall) -> Any:
        """Say which machines may store a volume {name}, after setting its query {disks} if one is given.

        Answers {volume, disks, is_default, copies, nodes, with_room}: the query in force, and the object servers that match it.
        """
        record, uid = self._record(str(call.params.get("name"))), self._uid(call)
        if (wanted := call.params.get("disks")) is not None:
            await self._ask(record.mrc, "mrc.setdisks", uid, partial(SetDisks, name=record.name, disks=str(wanted)))
            record = msgspec.structs.replace(record, policy=msgspec.structs.replace(record.policy, disks=str(wanted).strip()))
        return disk_rules.describe(record, await self._client.directory.current(), self._client.directory.now())

    async def _health(self, call: ServerCall) -> Any:
        """Report on the files of the VO, with {paths} if that is true: `xtreemfs.health.Report` by its fields' names."""
        uid, paths, answers = self._uid(call), bool(call.params.get("paths")), dict[str, Health]()

        async def ask(mrc: str) -> None:
            try:
                async with asyncio.timeout(CALL_S if paths else health.ANSWER_S):
                    answers[mrc] = calls.answer_of(await self._ask(mrc, "mrc.health", uid, lambda who: AskHealth(who, paths)), Health)
            except (XosError, TimeoutError) as error:
                if isinstance(error, RemoteError) and error.code == PermissionRefused.code:
                    raise
                log.debug("%s does not report on its files: %s", mrc, error)

        directory = self._client.directory
        current, _asked = await asyncio.gather(directory.current(), asyncio.gather(*map(ask, directory.state.mrcs_in_use())))
        return msgspec.to_builtins(health.report(current, answers, directory.now()))

    async def _paths(self, call: ServerCall) -> Any:
        """Return rows (inode, VOLUME/FOLDER/NAME) of the files {inos}, to root of a core node; see `AskHealth`."""
        uid, inos = self._uid(call), calls.answer_of(call.params.get("inos"), tuple[int, ...])[:NAMED_MAX]
        if uid:  # a member without a ticket would look like the node itself
            raise PermissionRefused("that is for root of a core node", "`xos fs health --paths` names your damaged files")
        state, found = self._client.directory.state, list[tuple[int, str]]()
        for mrc in {record.mrc for ino in inos if (record := state.volume_by_id(volume_of(ino))) is not None}:
            found += calls.answer_of(await self._ask(mrc, "mrc.health", uid, partial(AskHealth, inos=inos)), Health).named
        return found

    async def _struck(self, call: ServerCall) -> Any:
        """Say how many copies each object server has that were struck out, as far as the metadata servers answer: {NODE: count}."""
        uid, found = self._uid(call), Counter[str]()

        async def ask(mrc: str) -> None:
            try:
                async with asyncio.timeout(MAKE_S):
                    found.update(calls.answer_of(await self._ask(mrc, "mrc.struck", uid, lambda _who: Struck()), dict[str, int]))
            except (XosError, TimeoutError) as error:
                log.info("%s does not say which copies were struck out: %s", mrc, error)

        await asyncio.gather(*map(ask, self._client.directory.state.mrcs_in_use()))
        return dict(found)

    async def _repairs(self, call: ServerCall) -> Any:
        """Say how many files lack copies, as far as the metadata servers answer: protocol_repair.Lacking of all together, by its fields' names."""
        uid, found = self._uid(call), list[Lacking]()

        async def ask(mrc: str) -> None:
            try:
                async with asyncio.timeout(MAKE_S):
                    found.append(calls.answer_of(await self._ask(mrc, "mrc.repairs", uid, lambda _who: Repairs()), Lacking))
            except (XosError, TimeoutError) as error:
                log.info("%s does not say which files lack copies: %s", mrc, error)

        mrcs = self._client.directory.state.mrcs_in_use()
        await asyncio.gather(*map(ask, mrcs))
        told = msgspec.structs.asdict(together(found))
        return told if len(found) == len(mrcs) else {**told, "leaving": ()}  # a server that does not answer may have files there

    async def _only_at(self, call: ServerCall) -> Any:
        """Say which files are lost with the object servers {node, others}, for administrators: `Only` of all metadata servers, and which do not answer {silent}."""
        uid, node, found, silent = self._uid(call), str(call.params.get("node")), list[Only](), list[str]()
        others = tuple(map(str, call.params.get("others") or ()))
        for mrc in self._client.directory.state.mrcs_in_use():
            try:
                async with asyncio.timeout(CALL_S):
                    found.append(calls.answer_of(await self._ask(mrc, "mrc.onlyat", uid, lambda who: OnlyAt(who, node, others)), Only))
            except (Unreachable, TimeoutError):
                silent.append(mrc)
        if any(row.other_count != len(others) for row in found):
            raise UsageError("a metadata server of an earlier release counts the files of only one node at a time", "upgrade it")
        names = [name for row in found for name in row.names]
        return {"files": sum(row.files for row in found), "bytes": sum(row.bytes for row in found), "names": names, "silent": silent}

    async def _own_only_at(self, call: ServerCall) -> Any:
        """Count the {files} in the caller's volumes that have no readable replica but on an object server {node}, as far as the metadata servers answer."""
        uid, node = self._uid(call), str(call.params.get("node"))

        async def count(mrc: str) -> int:
            try:
                async with asyncio.timeout(COUNT_S):
                    return calls.answer_of(await self._ask(mrc, "mrc.ownonlyat", uid, lambda who: OnlyAt(who, node)), Only).files
            except (XosError, TimeoutError) as error:
                log.info("%s does not say which files are only on %s: %s", mrc, node, error)
                return 0

        mrcs = self._client.directory.state.mrcs_in_use(self._identities.name_of("u", uid) or "")
        return {"files": sum(await asyncio.gather(*map(count, mrcs)))}

    async def _snapshot(self, call: ServerCall) -> Any:
        """Make a snapshot of a volume {name}, called {snapshot} or by date and time; answers as protocol_snapshots.SnapshotRow, with its path."""
        record, name = self._record(str(call.params.get("name"))), str(call.params.get("snapshot") or "")
        body = await self._ask(record.mrc, "mrc.snapshot", self._uid(call), lambda who: snapshots.MakeSnapshot(who, record.name, name))
        made = calls.answer_of(body, snapshots.SnapshotRow)

        def shown() -> VolumeRecord | None:
            known = self._client.directory.state.volumes.get(record.name)
            return known if known is not None and known.snapshots_until >= made.made_ns // 10**9 else None

        await self._heard(shown)
        return {**msgspec.structs.asdict(made), "path": str(self._mountpoint / record.name / ".snapshots" / made.name)}

    async def _rmsnapshot(self, call: ServerCall) -> Any:
        """Remove a volume's {name} snapshot {snapshot}."""
        record, name = self._record(str(call.params.get("name"))), str(call.params.get("snapshot"))
        await self._ask(record.mrc, "mrc.rmsnapshot", self._uid(call), lambda who: snapshots.RemoveSnapshot(who, record.name, name))
        return {}

    async def _snapshots(self, call: ServerCall) -> Any:
        """List the snapshots of a volume {name}, the oldest first, and for how many days nightly ones are kept: {snapshots, nights}."""
        record = self._record(str(call.params.get("name")))
        body = await self._ask(record.mrc, "mrc.snapshots", self._uid(call), lambda who: snapshots.ListSnapshots(who, record.name))
        found, folder = calls.answer_of(body, snapshots.SnapshotList), self._mountpoint / record.name / ".snapshots"
        return {"snapshots": [{**msgspec.structs.asdict(row), "path": str(folder / row.name)} for row in found.rows], "nights": found.nights}

    async def _setnights(self, call: ServerCall) -> Any:
        """Say for how many days nightly snapshots of a volume are kept {name, nights}."""
        record, nights = self._record(str(call.params.get("name"))), int(call.params["nights"])
        await self._ask(record.mrc, "mrc.setnights", self._uid(call), lambda who: snapshots.SetNights(who, record.name, nights))
        return {}

    async def _share(self, call: ServerCall) -> Any:
        """Share a volume {name} with VO {other}: {mode} "r", "rw", or "" to end it; {until} seconds since 1970."""
        record, vo, mode = self._record(str(call.params.get("name"))), str(call.params.get("other")), call.params.get("mode")
        if mode not in {"r", "rw", ""}:
            raise UsageError("a volume is shared for reading (r) or for writing too (rw)")
        until = int(call.params.get("until") or 0)
        await self._ask(
            record.mrc, "mrc.share", self._uid(call), lambda who: messages.ShareVolume(who, record.name, vo, mode, until)
        )
        return {}

    async def _shares(self, call: ServerCall) -> Any:
        """List {given: rows {volume, vo, write, until}, accepted: rows {volume, vo}}."""
        self._uid(call)
        state = self._client.directory.state
        found = [(row.name, share) for row in state.volumes.values() if not row.removed for share in row.shares]
        given = [
            {"volume": name, "vo": one.vo, "write": one.write, "until": one.until}
            for name, one in sorted(found, key=lambda row: (row[0], row[1].vo))
        ]
        accepted = [{"volume": volume, "vo": vo} for vo, volumes in sorted(state.accepted.items()) for volume in volumes]
        return {"given": given, "accepted": accepted}

    async def _tell_status(self, call: ServerCall) -> Any:
        """Numbers of this mount, and what its object servers have."""
        self._uid(call)
        osds = [msgspec.to_builtins(record) for record in (await self._client.directory.current()).osds.values()]
        return {**self._status(), "osd_records": osds}

    async def _events(self, call: ServerCall) -> Any:
        """Send changes of a volume {name, after} as EVENTs {number, kind, ino, dir, name}, until the volume is removed or the caller goes."""
        name, uid = str(call.params.get("name")), self._uid(call)
        after, following = int(call.params.get("after", -1)), False
        while True:
            record = self._record(name)
            try:
                # As an actor that lives.
                await self._ask(record.mrc, "mrc.volstat", uid, lambda who: messages.VolumeStat(who, name))
                peer, who = await self._actor(record.mrc, uid)
                with contextlib.closing(peer.open("mrc.events", calls.params(messages.Follow(who, name, after)))) as follow:
                    if following and after < 0:  # from where to go on is not known
                        call.send_event({"lost": True})
                    following = True
                    async for event in follow.events():
                        changes = calls.answer_of(event, messages.Changes)
                        if changes.lost:
                            call.send_event({"lost": True})
                        for row in changes.rows:
                            call.send_event(msgspec.structs.asdict(row))
                            after = row.number
                        if not call.peer.takes_more:
                            break  # a program that is slow, or stopped, must not hold up the connection on which leases are renewed
                    else:
                        return
            except Unreachable as error:
                if not following:
                    raise
                log.info("the changes of volume %s are followed again: %s", name, error)
                await asyncio.sleep(AGAIN_S)
            except RemoteError as error:
                if error.code == VolumeMoving.code:
                    await asyncio.sleep(AGAIN_S)
                elif error.code != ActorUnknown.code:
                    raise
            await call.peer.drain()
