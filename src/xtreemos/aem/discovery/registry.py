"""The part of the VO's registry that an agent needs to choose nodes: their attested attributes, and its user's standing `--on`.

Members cannot watch the registry, so the agent asks a core node, or a head of its site. An answer is used for FRESH_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from xtreemos.aem.discovery import groups
from xtreemos.aem.discovery.need import SMALL_MAX
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling import rootless
from xtreemos.errors import RemoteError, TryLater, Unreachable, XosError
from xtreemos.fabric.roundtrip import UPLINK
from xtreemos.fabric.rpc import NoConnection
from xtreemos.foundation import query, releases
from xtreemos.foundation.paths import PERSONAL_VO
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.images.model import MINE
from xtreemos.names import BadName, member_of
from xtreemos.vo.client import member_pages
from xtreemos.vo.client.cda_client import CdaClient, Line
from xtreemos.vo.errors import NoSuchMember
from xtreemos.vo.model import NAMED_NODES_MAX, DefaultLimits, OfferedImage, TemporaryVo
from xtreemos.vo.pki.revocation import RevocationSet
from xtreemos.vo.records.sites import CORE_SITE

log = logging.getLogger(__name__)

BUDGETS_S: Final = 3.0
FRESH_S: Final = 2.0
WAIT_S: Final = 1.0
"""After this time an earlier answer stands in for one that is late, where that is allowed."""
CALL_S: Final = 3.0
OUTAGE_S: Final = 600.0
"""For this time after no core node could be reached, and until one answers, a start waits only WAIT_S for them."""
NEWS_S: Final = 10.0
"""An agent that has not heard for so long which nodes were removed asks before it trusts a connection."""

CHANGING_METHODS: Final = frozenset(
    {
        "attest_node",
        "set_standing_on",
        "offer_image",
        "set_default_image",
        "close",
        "reopen",
        "set_budget",
        "set_defaults",
        "set_settings",
    }
)
"""The CDA's methods after which a view must `forget`."""
COPY_S: Final = 5.0
"""For this time after a change of its own, a login at a site asks the core nodes: the site's copy may lag."""
EXCERPTS_MAX: Final = 32
KEPT_NODES_MAX: Final = 1000

T = TypeVar("T")


class AtSite(Protocol):
    """What the view needs of a session."""

    @property
    def site(self) -> str: ...

    async def read(self, method: str, params: Mapping[str, Any] | None = None) -> Any: ...


class OldCoreNode(TryLater):
    """A core node of an earlier version would ignore a setting. Nothing was changed."""

    code = "old-core-node"


def _is_not_offered(error: XosError) -> bool:
    return isinstance(error, RemoteError) and error.code in ("no-such-method", "not-for-you")


class Cached(Generic[T]):
    """One answer of a core node, fetched by one task at a time."""

    def __init__(self, fetch: Callable[[], Awaitable[T]], clock_s: Callable[[], float]) -> None:
        self._fetch = fetch
        self._clock_s = clock_s
        self.last: T | None = None
        self._asked_s = self._failed_s = -math.inf
        self._task: asyncio.Task[T] | None = None

    def forget(self) -> None:
        """Drop the answer, and disregard one that is on its way."""
        self.last, self._task = None, None

    def forget_older(self, age_s: float) -> None:
        """Drop an answer that was asked for so long ago."""
        if self._task is not None and self._task.done() and self._clock_s() - self._asked_s >= age_s:
            self.forget()

    def _asking(self) -> asyncio.Task[T]:
        task = self._task
        if task is None or (task.done() and (self._clock_s() - self._asked_s > FRESH_S or task.cancelled() or task.exception())):
            self._asked_s = self._clock_s()
            task = self._task = asyncio.ensure_future(self._fetch())
            task.add_done_callback(self._answered)
        return task

    def _answered(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            return
        if error := task.exception():
            log.info("%s", error)
            self._failed_s = self._clock_s()
        elif task is self._task:
            self.last, self._failed_s = task.result(), -math.inf

    @property
    def is_fresh(self) -> bool:
        """Whether an answer was asked for within FRESH_S."""
        return self._task is not None and self._clock_s() - self._asked_s <= FRESH_S

    @property
    def is_in_outage(self) -> bool:
        """Whether the latest fetch has failed, less than OUTAGE_S ago."""
        return self._clock_s() - self._failed_s < OUTAGE_S

    async def refresh_older(self, age_s: float) -> None:
        """Fetch an answer if none was asked for within this time. Wait as `fresh_or_last` does, but not in an outage."""
        if self._clock_s() - self._asked_s > age_s:
            self._asking()
        if self._task is not None and not self._task.done() and not self.is_in_outage:
            await self.fresh_or_last()

    async def fresh(self) -> T:
        """Return a current answer; raises what the fetch raises."""
        return await asyncio.shield(self._asking())

    async def renewed(self) -> T:
        """Return an answer that is fetched from now on; raises what the fetch raises."""
        self._task = None
        return await self.fresh()

    async def fresh_or_last(self) -> T | None:
        """Return a current answer, or the last one if none comes soon."""
        task = self._asking()
        if not task.done():
            await asyncio.wait([task], timeout=max(0.0, self._asked_s + UPLINK.allow(WAIT_S) - self._clock_s()))
        return task.result() if task.done() and not task.cancelled() and not task.exception() else self.last


class RegistryView:
    """The registry as one log-in, or one job that starts jobs, sees it."""

    def __init__(
        self,
        cda: CdaClient,
        *,
        keeps_connection: bool,
        session: AtSite | None = None,
        is_large: Callable[[], bool] = bool,
        revoked: RevocationSet | None = None,
        clock_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """Only a log-in `keeps_connection`: a core node allows all jobs of a user few connections together.

        `is_large` tells whether the fabric is known to have many nodes, or the VO to have sites.
        `revoked` gets the removals of nodes, which come with the standing `--on`.
        """
        self._revoked = RevocationSet() if revoked is None else revoked
        self._is_fabric_large, self._node_count = is_large, 0
        self._clock_s = clock_s
        self._excerpts: dict[frozenset[str], Cached[Mapping[str, Attested]]] = {}
        self._keeps_connection = keeps_connection
        self._cda = cda
        self._session = session
        self._changed_s = -math.inf
        self._answering = ""
        """The endpoint of the core node that has answered last, which is asked first."""
        self._line: Line | None = None
        self._turn = asyncio.Lock()
        self._used_s = -math.inf
        self._transient: set[str] = set()
        self._nodes = Cached(self._fetch_nodes, clock_s)
        self._standing = Cached(self._fetch_standing, clock_s)
        self._images = Cached(self._fetch_images, clock_s)
        self._default_image = ""
        self.clusters: Collection[str] = ()
        """The names of the VO's clusters, which came with the last standing `--on`."""
        self.lost_after_s: float | None = None
        """Likewise the VO's `--lost-after`, if it has one."""
        self.oldest_release = ""
        """Likewise the oldest release that the VO admits; see `releases.admits`."""
        self.fabric_size = 0
        """Likewise the number of nodes on the session's fabric; 0 if it is not known."""
        self._is_closing, self._spent_budget = False, ""
        self._defaults = DefaultLimits()
        self.is_personal_grid = False
        self._lends_gpus = False
        self._has_rules = Cached(self._fetch_has_rules, clock_s)

    async def attested(self, nodes: Collection[str] | None = None) -> Mapping[str, Attested]:
        """Return the current site, owner and labels of at least these `nodes`, or of all.

        Raises NoConnection: old values may be void, so none stand in.
        """
        return await self._covering(nodes).fresh()

    async def attested_to_show(self, nodes: Collection[str] | None = None) -> Mapping[str, Attested]:
        """Return the same for a listing, which does not wait for core nodes that are down."""
        return await self._covering(nodes).fresh_or_last() or {}

    async def transient_among(self, nodes: Collection[str]) -> set[str]:
        """Return those of these nodes that are known to be transient."""
        await self.attested_to_show(nodes)
        return self._transient.intersection(nodes)

    async def lacks(self, node: str) -> bool:
        """Tell whether the VO is known to have no such node."""
        known = await self._covering([node]).fresh_or_last()
        return known is not None and node not in known and (bool(known) or self._is_large)

    async def has_removed(self, node: str) -> bool:
        """As `lacks`, but also for the user's personal nodes. Core nodes of earlier releases name none of those."""
        if not member_of(node):
            return await self.lacks(node)
        try:
            answer = await self._call_core("cda.node_list", {"nodes": [node]})
        except NoConnection as error:
            log.info("nobody says whether node %s is in the VO: %s", node, error)
            return False
        return answer is not None and node not in answer.get("personal", ())

    async def core_nodes(self) -> list[str]:
        """Return the names of the core nodes. Raises XosError."""
        if self._is_large:
            with contextlib.suppress(RemoteError):  # a core node of an earlier release takes no parameters
                return await core_nodes(self._cda, {"core": True})
        return await core_nodes(self._cda, {})

    async def servers(self) -> list[str]:
        """Return the core nodes and the heads of the session's site. Only a login may ask. Raises XosError."""
        if self.site == CORE_SITE:
            return await self.core_nodes()
        answer = await self._call("cda.site_list") or {"sites": ()}
        return [head for row in answer["sites"] if row["site"] in (CORE_SITE, self.site) for head in row["heads"]]

    async def heads(self) -> dict[str, list[str]]:
        """Return the heads of each site, and the core nodes as those of CORE_SITE. Only a login may ask. Raises XosError."""
        if (answer := await self._call("cda.site_list")) is None:
            return {CORE_SITE: await self.core_nodes()}
        return {row["site"]: list(row["heads"]) for row in answer["sites"]}

    async def encrypts_homes(self) -> bool:
        """Tell whether new homes are encrypted. Raises XosError."""
        return bool((await self._cda.call("storage", {})).get("encrypt_homes"))

    @property
    def site(self) -> str:
        """The site whose fabric the session uses."""
        return CORE_SITE if self._session is None else self._session.site

    @property
    def _is_large(self) -> bool:
        return self.site != CORE_SITE or self._node_count > SMALL_MAX or self._is_fabric_large()

    def _covering(self, nodes: Collection[str] | None) -> Cached[Mapping[str, Attested]]:
        """Return the whole list of a small VO, and of a large one an excerpt that has these nodes."""
        if nodes is None or len(nodes) > NAMED_NODES_MAX or not self._is_large or self._nodes.is_fresh:
            return self._nodes
        names = next((known for known in reversed(self._excerpts) if known.issuperset(nodes)), frozenset(nodes))
        excerpt = self._excerpts.pop(names, None) or Cached(functools.partial(self._fetch_excerpt, names), self._clock_s)
        self._excerpts = dict([*self._excerpts.items(), (names, excerpt)][-EXCERPTS_MAX:])
        return excerpt

    async def standing_on(self) -> str:
        """Return the user's standing `--on`, "" for none; the last known one while no core node answers.

        It includes the condition for the VO's oldest release, if the VO may have older nodes.

        Raises:
            NoConnection: it is not known at all.
        """
        if self._standing.is_in_outage and (known := await self._standing.fresh_or_last()) is not None:
            return known
        try:
            return await self._standing.fresh()
        except NoConnection:
            if self._standing.last is None:
                raise
            return self._standing.last

    async def standing_on_to_show(self) -> str:
        """Return the same for a listing, which does not wait for core nodes that are down."""
        return await self._standing.fresh_or_last() or ""

    async def learn_removals(self) -> None:
        """Ask which nodes were removed, unless that was done recently. The last answer stands while no core node answers."""
        await self._standing.refresh_older(NEWS_S)

    async def lends_gpus(self) -> bool:
        """Tell whether this personal grid has been given GPUs. Its person may just have changed that, so the core node is asked."""
        if not self._standing.is_in_outage:
            with contextlib.suppress(NoConnection):  # the last answer stands
                await self._standing.renewed()
        return self._lends_gpus

    async def temporary_vo(self, name: str) -> TemporaryVo:
        """Return the record of a temporary VO that the user is a member of. Raises XosError."""
        return msgspec.convert(await self._cda.call("temporary_vo", {"name": name}), TemporaryVo)

    async def standing_on_of(self, user: str) -> str:
        """Return another member's standing `--on`. Raises NotAllowed unless this is an administrator's log-in, and NoSuchMember."""
        return str((await self._cda.call("standing_on_of", {"user": user}))["where"])

    @property
    def has_default_image(self) -> bool:
        """Whether the last answer has named a default image."""
        return bool(self._default_image)

    async def default_image(self) -> str:
        """Return the name of the VO's default image, "" for none. It comes with the standing `--on`, and raises as that does."""
        await self.standing_on()
        if self._default_image not in ("", MINE) and await self.image(self._default_image) is None:
            await self._standing.renewed()  # the image was removed, which the VO allows only after the default has changed
        return self._default_image

    async def images(self) -> Mapping[str, OfferedImage]:
        """Return the VO's images by name; the last known ones while no core node answers. Raises NoConnection if none are known."""
        known = await self._images.fresh_or_last()
        return await self._images.fresh() if known is None else known

    async def image(self, name: str) -> OfferedImage | None:
        """Return one of `images`. A name that the last answer lacks may just have been added, so a core node is asked again."""
        return (await self.images()).get(name) or (await self._images.renewed()).get(name)

    async def is_closing(self) -> bool:
        """Tell whether the VO is closing, as far as that is known. It comes with the standing `--on`."""
        return await self._standing.fresh_or_last() is not None and self._is_closing

    async def core_hours_left(self) -> float:
        """Return what is left of the user's tightest budget; infinity if there is none, or if no core node tells."""
        try:
            answer = await self._cda.ask("usage.budgets", {"own": True}, timeout_s=BUDGETS_S)
        except XosError as error:
            log.info("the budgets are not known: %s", error.line())
            return math.inf
        own = (row for row in answer["budgets"] if "each" in row)  # release 0.3 ignores `own`
        return min((max(0.0, float(row["core_hours"] - row["used_core_hours"])) for row in own), default=math.inf)

    async def withdrawals(self) -> dict[str, str]:
        """Return, by id, where and why reservations of the user were withdrawn; nothing if no core node tells in time."""
        try:
            async with asyncio.timeout(BUDGETS_S):
                return dict((await self._cda.call("withdrawals", {}))["withdrawals"])
        except (XosError, TimeoutError) as error:
            log.info("the withdrawn reservations are not known: %r", error)
            return {}

    @property
    def has_just_failed(self) -> bool:
        """Whether the latest read of the standing `--on` or of the attested values has got no answer."""
        return self._standing.is_in_outage or self._nodes.is_in_outage

    async def spent_budget(self) -> str:
        """Describe a spent budget of the user; "" if none is known. It comes with the standing `--on`."""
        return "" if await self._standing.fresh_or_last() is None else self._spent_budget

    async def defaults(self, other_user: str = "") -> DefaultLimits:
        """Return the default limits of the user, or of another one. They come with the standing `--on`, and raise as that does."""
        if other_user:
            answer = await self._cda.call("standing_on_of", {"user": other_user})
            return msgspec.convert(answer.get("defaults", {}), DefaultLimits)
        await self.standing_on()
        return self._defaults

    async def has_rules(self) -> bool:
        """Tell whether the VO has rules, as far as that is known."""
        return bool(await self._has_rules.fresh_or_last())

    async def check_home_disks_obeyed(self) -> None:
        """Raise OldCoreNode if a core node that answers knows no default for the disks of homes: its metadata server would ignore it."""
        await self.check_cores_know("cda.storage", "store homes on any disk")

    async def notification_channel(self, user: str) -> str:
        """Return how the VO can report the end of a job to the session's user: "mail", "webhook" or ""."""
        try:
            member = await self._cda.call("member", {"user": user})
        except XosError as error:
            if error.code not in ("no-such-method", "not-for-you"):  # a core node of an earlier release
                raise
            return ""
        return "mail" if member.get("gets_mail") else "webhook" if member.get("gets_posts") else ""

    async def check_member(self, user: str) -> None:
        """Raise NoSuchMember if the VO has no such member; do nothing if no core node tells in time."""
        try:
            async with asyncio.timeout(BUDGETS_S):
                await self._cda.call("member", {"user": user})
        except (XosError, TimeoutError) as error:
            if isinstance(error, XosError) and error.code in (
                NoSuchMember.code,
                BadName.code,
            ):  # such as `nobody`, which is reserved
                raise NoSuchMember(f"the VO has no member {user}", "see `xos vo members`") from error
            log.info("it is not known whether %s is a member: %r", user, error)

    async def has_members(self, group: str) -> bool:
        """Tell whether anybody is in a group, or is invited into it."""
        return bool(await member_pages.fetch(lambda params: self._cda.call("members", params), group=group, limit=1))

    async def check_cores_know(self, method: str, harm: str, *, field: str = "") -> None:
        """Raise OldCoreNode if a core node that answers lacks a method, or a `field` in its answer. `harm` completes "they would"."""

        async def is_old(endpoint: str) -> bool:
            try:
                with contextlib.closing(await self._cda.connect(endpoint)) as line:
                    answer = await line.call(method, {}, timeout_s=CALL_S)
            except XosError as error:
                log.info("core node at %s: %s", endpoint, error)
                return _is_not_offered(error)
            return bool(field) and field not in answer

        endpoints = list(self._cda.endpoints)
        if old := list(itertools.compress(endpoints, await asyncio.gather(*map(is_old, endpoints)))):
            why = f"core nodes of an earlier version would {harm}: {', '.join(old)}"
            raise OldCoreNode(why, "upgrade them first; `xos status` names them")

    def forget(self) -> None:
        """Ask again at the next use: this log-in has just changed the registry."""
        self._changed_s = time.monotonic()
        self._nodes.forget()
        self._excerpts.clear()
        self._standing.forget()
        self._images.forget()
        self._has_rules.forget()

    def close(self) -> None:
        """End the connection."""
        if self._line is not None:
            self._line.close()
            self._line = None

    def close_unused(self, idle_s: float) -> None:
        """End the connection if no question was asked for so long. In a large VO, also drop a list of all nodes that is so old."""
        if self._node_count > KEPT_NODES_MAX:
            self._nodes.forget_older(idle_s)
        if not self._turn.locked() and time.monotonic() - self._used_s >= idle_s:
            self.close()

    async def _fetch_nodes(self) -> Mapping[str, Attested]:
        answer = await self._call("cda.node_list") or {"nodes": []}
        self._node_count = len(answer["nodes"])
        self._transient.clear()
        return self._take(answer["nodes"])

    def _take(self, rows: list[dict[str, Any]]) -> Mapping[str, Attested]:
        self._transient.update(row["node"] for row in rows if row.get("transient_s"))
        return {row["node"]: msgspec.convert(row, Attested) for row in rows}

    async def _fetch_excerpt(self, nodes: Collection[str]) -> Mapping[str, Attested]:
        try:
            answer = await self._call("cda.node_list", nodes=sorted(nodes)) or {"nodes": []}
        except NoConnection as error:
            if not isinstance(error.__cause__, RemoteError):
                raise
            return await self._nodes.fresh()  # a core node of an earlier release takes no parameters
        self._transient.difference_update(nodes)
        return self._take(answer["nodes"])

    async def _fetch_standing(self) -> str:
        answer = await self._call("cda.standing_on")
        if answer is None:
            return self._standing.last or ""
        self._default_image = str(answer.get("image", self._default_image))  # a core node of an earlier version says nothing
        self._is_closing, self._spent_budget = bool(answer.get("closing")), str(answer.get("spent", ""))
        self._revoked.apply_removals(answer.get("removed", {}))
        self.fabric_size = int(answer.get("fabric_size", 0))
        self.clusters = frozenset(answer.get("clusters", ()))
        self.lost_after_s = answer.get("lost_after_s")
        self.oldest_release = str(answer.get("oldest_release", ""))
        self.is_personal_grid = bool(answer.get(rootless.PERSONAL_GRID))
        self._lends_gpus = bool(answer.get(rootless.LENDS_GPUS))
        self._defaults = msgspec.convert(answer.get("defaults", {}), DefaultLimits)
        may_have_older = self.oldest_release and not answer.get("has_no_older_nodes")
        admitted = f"{releases.FACT}>={self.oldest_release}" if may_have_older else ""
        return query.narrowed(str(answer["where"]), admitted) or ""

    async def _fetch_images(self) -> Mapping[str, OfferedImage]:
        answer = await self._call("cda.images") or {"images": {}}
        return msgspec.convert(answer["images"], dict[str, OfferedImage])

    async def _fetch_has_rules(self) -> bool:
        answer = await self._call("cda.rules")
        return bool(answer and answer["text"].strip())

    async def _call(self, method: str, **params: Any) -> Any:
        """Ask the heads of the session's site."""
        if self._session is None or self._session.site == CORE_SITE:
            return await self._call_core(method, params)
        if time.monotonic() - self._changed_s < COPY_S:
            with contextlib.suppress(NoConnection):  # then the site's copy is the best there is
                return await self._call_core(method, params)
        try:
            return await self._session.read(method.removeprefix("cda."), params)
        except XosError as error:
            raise NoConnection(
                f"no head of site {self._session.site} says which nodes may be used: {error.message}", error.hint
            ) from error

    async def _call_core(self, method: str, params: dict[str, Any]) -> Any:
        """Call the core nodes until one answers; None if all are of an earlier version, which does not offer the method to this caller."""
        async with self._turn:
            self._used_s = time.monotonic()
            endpoints = random.sample(self._cda.endpoints, len(self._cda.endpoints))
            failure: XosError | None = None if endpoints else Unreachable("the VO names no core node")
            if self._answering not in endpoints:
                self.close()
            for endpoint in sorted(endpoints, key=self._answering.__ne__):
                try:
                    return await self._call_at(endpoint, method, params)
                except XosError as error:
                    if not _is_not_offered(error):
                        failure = error
            if failure is not None:
                raise NoConnection(f"no core node says which nodes may be used: {failure.message}", failure.hint) from failure
            return None

    async def _call_at(self, endpoint: str, method: str, params: dict[str, Any]) -> Any:
        """Call one core node. Only a connection that has brought an answer is kept."""
        while True:
            was_kept = self._line is not None
            try:
                self._line = self._line or await self._cda.connect(endpoint)
                answer = await self._line.call(method, params, timeout_s=CALL_S)
            except XosError as error:
                self.close()
                if not (was_kept and isinstance(error, Unreachable)):
                    raise
            else:
                self._answering = endpoint
                return answer
            finally:
                if not self._keeps_connection:
                    self.close()


async def core_nodes(cda: CdaClient, params: dict[str, Any]) -> list[str]:
    """Return the core nodes of an answer to `node_list`. Raises XosError."""
    return [row["node"] for row in (await cda.call("node_list", params))["nodes"] if row["core"]]


async def narrowed(registry: RegistryView | None, where: str | None) -> str | None:
    """Return a query that also demands the user's standing `--on`. Raises NoConnection, BadQuery."""
    return query.narrowed(where, await registry.standing_on()) if registry else where


async def is_personal_grid(registry: RegistryView | None, vo: str) -> bool:
    """Tell whether a VO is a personal grid. A VO of another name causes no call. Raises NoConnection."""
    if registry is None or vo != PERSONAL_VO:
        return False
    await registry.standing_on()
    return registry.is_personal_grid


async def within_cluster(registry: RegistryView | None, spec: JobSpec) -> JobSpec:
    """Return a job whose `--node` names a cluster as one for any of its machines. Raises NoConnection."""
    if spec.node is None or registry is None:
        return spec
    await registry.standing_on()
    return groups.resolved(spec, registry.clusters)


async def within_standing(registry: RegistryView | None, spec: JobSpec) -> JobSpec:
    """Return a job with its user's standing `--on` in its own, which its children, moves and retries keep.

    Raises UsageError if this is a personal grid, which can never run the job.
    """
    if registry is None:
        return spec
    standing = await registry.standing_on()
    if registry.is_personal_grid:
        rootless.check_personal_grid(spec, lends_gpus=bool(spec.gpu_count) and await registry.lends_gpus())
    spec = groups.resolved(spec, registry.clusters) if spec.node else spec
    where = query.narrowed(spec.where, standing)
    return spec if where == spec.where else msgspec.structs.replace(spec, where=where)
