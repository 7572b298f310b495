"""The actions on the selected entries of a folder: download as an archive, copy, move and delete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import quote

from aiohttp import web

from xtreemos.console import archive, guards
from xtreemos.console.files import changing, reading, trees
from xtreemos.console.files.mount import TREE_S
from xtreemos.console.files.places import Place
from xtreemos.console.pages.files import MOUNT, READ_BYTES, place_named, place_of
from xtreemos.console.rendering import plural
from xtreemos.console.session import SESSION
from xtreemos.console.views import done, form_of
from xtreemos.errors import TryLater, UsageError, XosError

routes = web.RouteTableDef()
ARCHIVES_MAX: Final = 2
ARCHIVES: Final = web.AppKey("archives", asyncio.Semaphore)


async def lifetime(app: web.Application) -> AsyncIterator[None]:
    """Count the downloads of archives, since each keeps its list of entries in memory."""
    app[ARCHIVES] = asyncio.Semaphore(ARCHIVES_MAX)
    yield


async def _selected(request: web.Request) -> list[Place]:
    """The field `selected` has one `Place.key` on each line."""
    folder, lines = place_of(request), (await form_of(request))["selected"].replace("\r", "").split("\n")
    places = [Place.parse(folder.root, key) for key in dict.fromkeys(lines) if key]
    if not places or any(place.parent != folder for place in places):
        raise UsageError("select entries of this folder first")
    return places


@routes.get("/files/zip", allow_head=False)
@routes.post("/files/zip")
async def _download(request: web.Request) -> web.StreamResponse:
    folder, mount = place_of(request), request.app[MOUNT]
    places = await _selected(request) if request.method == "POST" else [folder]
    name = quote((folder if places[1:] else places[0]).names[-1].decode(errors="replace"))
    headers = {"Content-Security-Policy": guards.CONTENT_POLICY, "Content-Type": "application/zip"}
    response = web.StreamResponse(headers={**headers, "Content-Disposition": f"attachment; filename*=UTF-8''{name}.zip"})

    async def read(member: trees.Member, offset: int) -> bytes:
        await request.app[SESSION].check()
        count = min(member.status.st_size - offset, READ_BYTES)
        return await mount.run(partial(reading.piece_of, member.place, member.status, offset, count))

    async def send(data: bytes) -> None:
        await response.prepare(request)
        await response.write(data)
        await asyncio.sleep(0)  # empty files and a fast reader would keep other requests waiting

    if request.app[ARCHIVES].locked():
        raise TryLater(f"at most {ARCHIVES_MAX} archives can be downloaded at once", "wait for the end of one, or cancel it")
    async with request.app[ARCHIVES]:
        await archive.write(await mount.run(partial(trees.members_of, places), TREE_S), read, send)
    return response


async def _in_turn(request: web.Request, verb: str, steps: Mapping[Place, Callable[[], None]], where: str = "") -> web.Response:
    """Stop at the first failure, and say how far the work got."""
    back = place_of(request).url()
    for count, (place, step) in enumerate(steps.items()):
        try:
            await request.app[MOUNT].run(step, TREE_S)
        except XosError as error:
            if not count:
                raise
            return done(
                request, back, warnings=[f"{verb} only {count} of {len(steps)}, and stopped at {place.title}: {error.line()}"]
            )
    return done(request, back, f"{verb} {plural(len(steps), 'item')}{where}.")


@routes.post("/files/selected/{action:copy|move}")
async def _transfer(request: web.Request) -> web.Response:
    here, places, is_move = place_of(request), await _selected(request), request.match_info["action"] == "move"
    folder = place_named(request.app[SESSION].who, (await form_of(request))["to"].encode(errors="replace"), here)
    if folder is None:
        raise UsageError("that folder is in no volume")
    if is_move and folder == here:
        raise UsageError("name another folder")
    if is_move and folder.volume != here.volume:
        raise UsageError("that folder is in another volume", "copy the files, then delete them here")
    targets = await request.app[MOUNT].run(partial(trees.targets_of, places, folder))
    verb, work = ("Moved", changing.rename) if is_move else ("Copied", trees.copy)
    steps = {place: partial(work, place, target) for place, target in zip(places, targets, strict=True)}
    return await _in_turn(request, verb, steps, f" to {folder.title}")


@routes.post("/files/selected/delete")
async def _delete(request: web.Request) -> web.Response:
    return await _in_turn(request, "Deleted", {place: partial(changing.delete, place) for place in await _selected(request)})
