"""Reservations of cores and memory, on several nodes or on none. Only the nodes store reservations, so every method asks them."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from xtreemos.aem.discovery import groups
from xtreemos.aem.discovery.attendance import Absent, Attendance
from xtreemos.aem.discovery.need import Need
from xtreemos.aem.discovery.nodes import ALL_NODES, GATHER_S, NodePool, NoNode
from xtreemos.aem.discovery.personal import full_nodes
from xtreemos.aem.discovery.registry import RegistryView, is_personal_grid, narrowed
from xtreemos.aem.jobspec import NARROW_PARTS_MAX, JobSpec
from xtreemos.aem.scheduling import holds
from xtreemos.aem.scheduling.holds import Hold
from xtreemos.aem.scheduling.model import state_of_answer
from xtreemos.aem.scheduling.rootless import lacking_error
from xtreemos.errors import NotFound, PermissionRefused, RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.foundation import query, releases
from xtreemos.names import check_node, check_reservation, reservation_id

log = logging.getLogger(__name__)

REFUSALS_TOLD = 3


@dataclass(frozen=True, slots=True)
class ReservationRequest:
    """A request for `cpus` and `memory_bytes` on each of `count` nodes, chosen among `nodes` if those are given."""

    duration_s: float
    begins_at: float | None = None
    """None: now."""
    cpus: float = 1.0
    memory_bytes: int = 0
    count: int | None = None
    """None: all of `nodes`, or one node."""
    nodes: tuple[str, ...] = ()
    where: str | None = None
    group: str = ""


@dataclass(frozen=True, slots=True)
class Reservation:
    """A reservation, and those of its nodes that do not answer or have withdrawn it."""

    hold: Hold
    missing: tuple[str, ...] = ()
    is_usable: bool = True
    """Whether the user may run jobs in it."""
    may_end: bool = True
    """Whether the user may end it, at least on some nodes."""
    warning: str = ""
    """For the user who has just made it."""


class _Listing(msgspec.Struct):
    """A node's answer to `reserve.list`."""

    reservations: list[Hold]
    oversees: bool = False


class Reserving:
    """The reservations of one user."""

    def __init__(self, pool: NodePool, vo: str, user: str, registry: RegistryView | None = None) -> None:
        self._registry = registry
        self._pool = pool
        self._vo = vo
        self._user = user

    async def reserve(self, request: ReservationRequest) -> Reservation:
        """Choose nodes, and reserve on all of them or on none."""
        if await is_personal_grid(self._registry, self._vo):
            raise lacking_error("reservations")
        request = await self._within_cluster(request)
        named = {check_node(node) for node in request.nodes}
        count = (len(named) or 1) if request.count is None else request.count
        if not 1 <= count <= (len(named) or NARROW_PARTS_MAX):
            raise UsageError(f"--nodes {count} is not between 1 and {len(named) or NARROW_PARTS_MAX}")
        left_hours = await self._registry.core_hours_left() if self._registry else math.inf
        now_at = time.time()
        begins_at = now_at if request.begins_at is None else request.begins_at
        wanted = Hold(
            id=holds.id_for(self._user, reservation_id(os.urandom(8))),
            vo=self._vo,
            user=self._user,
            cpus=request.cpus,
            memory_bytes=request.memory_bytes,
            begins_at=begins_at,
            ends_at=begins_at + request.duration_s,
            group=request.group,
        )
        wanted.check_time(now_at)
        await self._pool.check_query(request.where)
        where = await narrowed(self._registry, request.where)
        found = [
            one
            for one in full_nodes(
                await self._pool.ask(where, ALL_NODES, GATHER_S, Need(from_table=True, only=tuple(named) or None))
            )
            if holds.FACT in one.facts
            and (not named or one.node in named)
            and (not request.group or releases.can(one.release, releases.Feature.SHARED_RESERVATIONS))
        ]
        ranked = self._pool.ordered(found, frozenset(), wanted.request())  # a node that answers twice counts once
        if len(ranked) < count:
            raise NoNode(
                self._pool.late(where).qualify(
                    f"the reservation wants {count} nodes, and {len(ranked)} answer that match and know reservations"
                    + " for groups, which need release 0.4" * bool(request.group)
                ),
                "see `xos nodes`",
            )
        made = await self.make(wanted, [one.node for one in ranked], count, where)
        sizes = (state_of_answer(one.node, one.facts, 0, 0, None) for one in ranked if one.node in made.nodes)
        cpus = sum(holds.charged_cpus(made, size.cores, size.capacity.memory_bytes) for size in sizes)
        hours = cpus * (request.duration_s + holds.owed_s(made, now_at, made.ends_at)) / 3600
        warning = (
            f"while unused, it costs you about {hours:.2f} core hours, but your budget has {left_hours:.2f} left; "
            "nodes withdraw the reservation once the budget is spent, so ask an administrator for more"
        )
        return Reservation(made, warning=warning if hours > left_hours else "")

    async def _within_cluster(self, request: ReservationRequest) -> ReservationRequest:
        if self._registry is None or len(request.nodes) != 1:
            return request
        await self._registry.standing_on()
        if request.nodes[0] not in self._registry.clusters:
            return request
        return dataclasses.replace(request, nodes=(), where=query.narrowed(request.where, groups.query_of(request.nodes[0])))

    async def make(self, wanted: Hold, candidates: Sequence[str], count: int, where: str | None = None) -> Hold:
        """Reserve on the first `count` candidates that agree, or on none, also if this is cancelled. Raises why they do not."""
        asked: list[str] = []
        refusals: dict[str, XosError] = {}
        try:
            while len(agreed := [node for node in asked if node not in refusals]) < count:
                if len(candidates) - len(refusals) < count:
                    raise _too_few(count, refusals)
                batch = candidates[len(asked) : len(asked) + count - len(agreed)]
                asked += batch
                refusals |= await self._tell(batch, "reserve.hold", msgspec.to_builtins(wanted), where)
            made = msgspec.structs.replace(wanted, nodes=tuple(sorted(agreed)))
            if failures := await self._tell(agreed, "reserve.keep", {"id": made.id, "nodes": made.nodes}):
                raise _too_few(count, failures)
        except BaseException:
            unsure = [node for node in asked if node not in refusals or not refusals[node].definite]
            for node, error in (await self._tell(unsure, "reserve.drop", {"id": wanted.id, "user": self._user})).items():
                log.info("node %s may have reservation %s, which was not made: %s", node, wanted.id, error)
            raise
        return made

    async def _tell(
        self, nodes: Sequence[str], method: str, params: dict[str, Any], where: str | None = None
    ) -> dict[str, XosError]:
        """Call nodes at once, each only if it is verified to match `where`; return the errors."""
        answers = await self._call(nodes, method, params, where)
        return {node: answer for node, answer in answers.items() if isinstance(answer, XosError)}

    async def _call(self, nodes: Sequence[str], method: str, params: dict[str, Any], where: str | None = None) -> dict[str, Any]:
        async def call(node: str) -> Any:
            try:
                if where:
                    await self._pool.verify(node, where)
                return await self._pool.call(node, method, params)
            except XosError as error:
                return error

        return dict(zip(nodes, await asyncio.gather(*map(call, nodes)), strict=True))

    async def reservations(self, *, all_users: bool = False, attendance: Attendance | None = None) -> list[Reservation]:
        """Return the reservations that the user may use, or with `all_users` may see, the earliest first."""
        attendance = attendance or Attendance()
        found, failed = await self._list(await self._labels(holds.FACT, attendance), all_users=all_users)
        for node in failed:
            attendance.note_failure(node)
        return found

    async def withdrawals(self) -> dict[str, str]:
        """Return, by id, where and why reservations of the user were withdrawn."""
        return await self._registry.withdrawals() if self._registry else {}

    async def _labels(self, where: str, attendance: Attendance, reservation: str = "") -> set[tuple[str, str]]:
        """Return (node, label) for all reservations, or for those with one id."""
        return {
            (one.node, word)
            for one in await self._pool.ask_all(where, GATHER_S, attendance)
            for word in holds.labels_in(one.facts)
            if word.endswith(reservation)
        }

    async def _list(self, having: set[tuple[str, str]], *, all_users: bool) -> tuple[list[Reservation], list[str]]:
        """Return the reservations on the nodes of these labels, and the nodes that gave no list."""
        nodes = sorted({node for node, word in having if all_users or word.startswith(holds.label(self._user, ""))})
        may_end: dict[Hold, bool] = {}
        failed = []
        for node, answer in (await self._call(nodes, "reserve.list", {"all": all_users, "groups": True})).items():
            if isinstance(listing := _listing_of(answer), Exception):
                log.info("node %s does not list its reservations: %s", node, listing)
                failed.append(node)
                continue
            for listed in listing.reservations:  # its user wrote the list of nodes
                hold = listed if node in listed.nodes else msgspec.structs.replace(listed, nodes=(node,))
                may_end[hold] = may_end.get(hold) or hold.user == self._user or listing.oversees
        found = [
            Reservation(
                hold,
                missing=tuple(node for node in hold.nodes if (node, holds.label(hold.user, hold.id)) not in having),
                is_usable=any((node, holds.label(self._user, hold.id)) in having for node in hold.nodes),
                may_end=may_end[hold],
            )
            for hold in sorted(may_end, key=lambda one: (one.begins_at, one.id))
        ]
        return found, failed

    async def _not_found(self, reservation: str, where: str, failed: Sequence[str]) -> XosError:
        if late := Absent(tuple(failed)) or self._pool.late(where):
            return TryLater(late.line(f"reservation {reservation} may be there"), "try again")
        if why := (await self.withdrawals()).get(reservation):
            return NotFound(why, "see `xos reserve`")
        return NotFound(f"no node that answers has a reservation {reservation} of yours", "see `xos reserve`")

    async def _to_end(self, reservation: str, user: str) -> tuple[str, list[str]]:
        """Return the user and the nodes of a reservation. Clients choose the ids, so several users may have the same."""
        having = await self._labels(holds.FACT, Attendance(), reservation)
        listed, failed = await self._list(having, all_users=True)
        found = [one for one in listed if one.hold.id == reservation and user in ("", one.hold.user)]
        if not found:
            raise await self._not_found(reservation, holds.FACT, failed)
        user, *others = sorted({one.hold.user for one in found if one.may_end}) or [found[0].hold.user]
        if others:
            raise UsageError(
                f"several members have a reservation {reservation}", f"see `xos reserve --all`, and write USER/{reservation}"
            )
        labelled = {node for node, word in having if word == holds.label(user, reservation)}
        named = {node for one in found if one.hold.user == user for node in one.hold.nodes}
        # A node of release 0.3 ignores the user in `reserve.drop`, and would end the caller's own reservation with this id.
        return user, sorted(labelled | (named - {node for node, _word in having}))

    async def give_back(self, name: str) -> list[str]:
        """End the reservation ID or USER/ID, and return those of its nodes on which the caller may not.

        Raises:
            NotFound. UsageError: the id is ambiguous. Unreachable: only the other nodes have ended it.
        """
        user, _slash, reservation = name.rpartition("/")
        user, nodes = await self._to_end(check_reservation(reservation), user)
        errors = await self._tell(nodes, "reserve.drop", {"id": reservation, "user": user})
        refusing = [node for node, error in errors.items() if error.code == "not-your-reservation"]
        if refusing and len(refusing) == len(nodes):
            raise PermissionRefused(f"only {user}, administrators and the machines' owners can end reservation {reservation}")
        if failures := {node: error for node, error in errors.items() if node not in refusing}:
            why = next(iter(failures.values())).message
            raise Unreachable(f"reservation {reservation} may still be held on {', '.join(failures)}: {why}", "try again later")
        return refusing

    async def check(self, spec: JobSpec) -> None:
        """Refuse a job that would wait for ever for the reservation that it names. Raises NotFound, UsageError."""
        if not spec.reservation:
            return
        where = holds.query(self._user, spec.reservation)
        listed, failed = await self._list(await self._labels(where, Attendance(), spec.reservation), all_users=False)
        whys = [holds.why_too_small(one.hold, spec) for one in listed if one.hold.id == spec.reservation]
        if not whys:
            raise await self._not_found(spec.reservation, where, failed)
        if all(whys):
            raise UsageError(whys[0])


def _listing_of(answer: object) -> _Listing | Exception:
    try:
        return answer if isinstance(answer, XosError) else msgspec.convert(answer, _Listing)
    except (msgspec.ValidationError, XosError) as error:
        return error


def _too_few(count: int, refusals: dict[str, XosError]) -> XosError:
    """Return the error for too many refusals: of their kind, and one that is worth another try if any is."""
    like = max(refusals.values(), key=lambda error: error.retry)
    said = "; ".join(list(dict.fromkeys(error.message for error in refusals.values()))[:REFUSALS_TOLD])
    return RemoteError(
        {**like.to_wire(), "message": f"nothing is reserved{f' on any of {count} nodes' if count > 1 else ''}: {said}"}
    )
