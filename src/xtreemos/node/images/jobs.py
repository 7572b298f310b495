"""The part of xosd that runs jobs in images. It does nothing for any other job."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import msgspec

from xtreemos.aem.jobspec import ENV_TOLD, JobSpec
from xtreemos.errors import PermissionRefused, TryLater, Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Handler
from xtreemos.foundation.jobd.sandbox import SandboxSpec
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.images import sources
from xtreemos.images.model import FACT, ImageRef, volume_of
from xtreemos.images.stamps import is_of_this_machine
from xtreemos.names import unix_name
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.images import sandbox, volumes
from xtreemos.node.images.model import OPEN, TRIM, WAITING, Opened, Wanted
from xtreemos.node.images.service import Places, enlist
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NotMatching
from xtreemos.node.jobs.running_attempt import IMAGE_FILE
from xtreemos.node.jobs.service import guarded
from xtreemos.xtreemfs.errors import NoFilesHere

log = logging.getLogger(__name__)

OPEN_S: Final = 25.0  # less than an agent waits for a start
AGAIN_S: Final = 0.05
WAITING_S: Final = 2.0
TRIM_S: Final = 10.0


class Images(Component, JobHook):
    """Has the image process open a job's image, and puts that image into the job's sandbox."""

    def __init__(self, node: Node, jobs: LocalJobs, hand_over: Callable[[str, str], Awaitable[None]], rules: JobHook) -> None:
        """`hand_over` gives a user's tickets to the mount process. `rules`: the hooks whose admission depends on a job's image."""
        self._rules = rules
        self._node = node
        self._jobs = jobs
        self._hand_over = hand_over
        self._finding = ThreadPoolExecutor(2, "images")  # its own, since a volume that does not answer holds its threads
        self._listed: set[str] = set()
        self._trimmed_s: dict[str, float] = {}

    @property
    def _is_offered(self) -> bool:
        return self._node.config.files == "grid" and self._node.config.image_cache_bytes != 0

    def facts(self, vo: str) -> Mapping[str, Any]:  # noqa: ARG002  # the interface
        return {FACT: self._is_offered}

    def methods(self) -> dict[str, Handler]:
        return {"image.find": guarded(frozenset({"user"}), self._find)}

    async def _find(self, call: rpc.ServerCall) -> Any:
        """`image.find {name}` of a user whose machine lacks the grid's files: `[ImageRef, Config]` of their own image, or None."""
        user, vo, name = call.caller.name, call.caller.vo, sources.name_of(str(call.params.get("name")), "/")
        if self._node.config.files != "grid":
            raise NoFilesHere(f"node {self._jobs.node} has no files of the grid", "ask another one")
        volume, uid = GRID_FILES / vo / volume_of(user), self._jobs.accounts.uid_for(user, vo)
        try:
            return msgspec.to_builtins(
                await asyncio.get_running_loop().run_in_executor(self._finding, volumes.find, volume, uid, name)
            )
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot read your images: {error.strerror}", "try again later") from error

    def admit(self, spec: JobSpec) -> None:
        if spec.image is None:
            return
        if not self._is_offered or spec.image.arch != self._jobs.facts(spec.vo)["arch"]:
            raise NotMatching(f"node {self._jobs.node} runs no images for {spec.image.arch}")
        if (
            spec.volumes is not None and spec.image.volume not in spec.volumes
        ):  # the mount has the tickets of the user's other jobs, too
            raise PermissionRefused(f"the job's image is in volume {spec.image.volume}, which --files does not name")

    async def prepare(self, start: Start) -> None:
        spec = start.spec
        if spec.image is None:
            return
        if spec.image.stamp:  # also for a job that migrates here: the rules have admitted it as one without an image
            if await asyncio.to_thread(is_of_this_machine, spec.image):
                return
            self._rules.admit(spec)  # the software may have changed since the admission
        await self.show(start, spec.image)

    async def show(self, start: Start, image: ImageRef) -> None:
        """Put an image into the sandbox of a start. Raises ImageUnknown, BadImage, TryLater; nothing was started."""
        spec = start.spec
        await self._hand_over(spec.user, spec.vo)
        places = Places.of(self._node.paths, spec.vo)
        opened = await self._open(places, start, image)
        guests, home = self._jobs.guests, f"/home/{unix_name(spec.user, spec.vo)}"
        name, gids = guests.shown(spec.user, spec.vo), guests.gids(spec.user, spec.vo)
        accounts = await asyncio.to_thread(sandbox.account_files, name, start.uid, home, gids)
        start.adapt(functools.partial(self._sandbox, start, opened, accounts))

    def _sandbox(self, start: Start, opened: Opened, accounts: dict[str, str], plain: SandboxSpec) -> SandboxSpec:
        spec = start.spec
        try:
            (start.folder / IMAGE_FILE).write_text(opened.slot)
            fixed = {*spec.env_named, *ENV_TOLD, *start.env}
            return sandbox.in_image(plain, Places.of(self._node.paths, spec.vo), opened, accounts=accounts, fixed=fixed)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot make the sandbox of an image: {error.strerror}") from error

    async def _open(self, places: Places, start: Start, image: ImageRef) -> Opened:
        """Start the VO's image process if necessary, and ask it; ask the next one if it dies."""
        vo, wanted = start.spec.vo, msgspec.to_builtins(Wanted(start.uid, image))
        try:
            if vo not in self._listed:
                enlist(self._node.paths, self._node.config, vo)
                self._listed.add(vo)
            async with asyncio.timeout(OPEN_S):
                while True:
                    with contextlib.suppress(Unreachable), contextlib.closing(await _connect(places)) as peer:
                        await self._trim(vo, peer)
                        return msgspec.convert(await peer.call(OPEN, wanted), Opened)
        except TimeoutError:
            raise TryLater(f"node {self._jobs.node} cannot read image {image.name} now", "try again later") from None
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot start its image process: {error.strerror}") from error

    async def _trim(self, vo: str, peer: rpc.Peer) -> None:
        """Now and then, tell the image process which slots jobs use, so that it can close others."""
        if time.monotonic() - self._trimmed_s.get(vo, -TRIM_S) < TRIM_S:
            return
        self._trimmed_s[vo] = time.monotonic()
        await self._jobs.wait_life()
        in_use = set()
        for key in self._jobs.live:
            with contextlib.suppress(FileNotFoundError):  # it has no image
                in_use.add((self._node.paths.jobs / key / IMAGE_FILE).read_text(errors="replace"))
        try:
            await peer.call(TRIM, {"in_use": sorted(in_use)})
        except XosError as error:
            log.warning("the image process of VO %s has closed no idle image: %s", vo, error)


async def image_waits(places: Places) -> dict[str, Any]:
    """Return the jobs whose reads of an image wait, as `images.waiting` does; none if no image process answers."""
    if not places.socket.exists():
        return {}
    try:
        with contextlib.closing(await rpc.connect_unix(places.socket)) as peer:
            return dict((await peer.call(WAITING, {}, timeout_s=WAITING_S))["jobs"])
    except XosError as error:
        log.debug("the image process does not say which jobs wait: %s", error)
        return {}


async def _connect(places: Places) -> rpc.Peer:
    """Connect to an image process, waiting until it listens."""
    while True:
        try:
            return await rpc.connect_unix(places.socket)
        except Unreachable:
            await asyncio.sleep(AGAIN_S)
