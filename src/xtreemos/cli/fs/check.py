"""`xos fs scrub` and `fsck`: what an OSD has against its checksums, and a metadata server's store against itself and all OSDs."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import msgspec
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from xtreemos.cli.common import context, fs_sockets, text_formats
from xtreemos.cli.common.fs_sockets import Place
from xtreemos.errors import EXIT_FAILURE, PermissionRefused, RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.terminal_text import safe_line, unfiltered
from xtreemos.node.config import load_node
from xtreemos.node.files.servers import metadata_folder
from xtreemos.node.pausing import alone, paused
from xtreemos.node.vo.head_files import headed_site
from xtreemos.xtreemfs.auth.credential import CredentialFolder
from xtreemos.xtreemfs.directory.interface import State as DirState
from xtreemos.xtreemfs.directory.xosd_client import NodeDirectory
from xtreemos.xtreemfs.model import NUMBER_BITS, VolumeRecord
from xtreemos.xtreemfs.mrc.errors import FolderInUse
from xtreemos.xtreemfs.mrc.fsck import driver, objects, picture, rules
from xtreemos.xtreemfs.mrc.fsck.objects import Columns, Finding
from xtreemos.xtreemfs.mrc.fsck.rows import sift
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.store.database import Lock, refuse_damaged, wait_snapshot
from xtreemos.xtreemfs.osd.model import DamageRow
from xtreemos.xtreemfs.protocol import calls, messages
from xtreemos.xtreemfs.protocol.messages import ColumnRow
from xtreemos.xtreemfs.protocol.repair import NAMED_MAX
from xtreemos.xtreemfs.protocol.replicas import SNAPSHOTS_STEP, AskRemoved
from xtreemos.xtreemfs.protocol.standby import Alone
from xtreemos.xtreemfs.striping import OsdConnections

KNOWN_S = 15.0  # until xosd has told the directory
CONNECT_S = 5.0
COMMIT_S = 30.0  # the MRC commits every few seconds
INOS_STEP = 5_000
SHOWN = 100
MEANWHILE = "programs that need it wait up to 15 s, then get errors"  # a client's patience, see docs/reference/guarantees.md


class Servers:
    """The directory and the OSDs of a VO as this node's root reaches them. An async context."""

    def __init__(self, place: Place) -> None:
        paths, self.place = context.node_paths(), place
        self.node = load_node(paths).name
        self.directory = NodeDirectory(paths.admin_socket, vo=place.vo, node=self.node)
        credential = CredentialFolder(paths.private / "vo" / place.vo)
        self._connections = OsdConnections(self.directory, lambda: credential.identity)
        self._following: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._following = asyncio.create_task(self.directory.run())
        try:
            async with asyncio.timeout(KNOWN_S):
                await self.directory.wait_synced()
        except TimeoutError:
            await self.__aexit__()
            raise Unreachable("xosd does not tell which servers there are", "see `xos status`") from None
        return self

    async def __aexit__(self, *_exc: object) -> None:
        if self._following is not None:
            self._following.cancel()
        await self._connections.close()

    async def osd(self, node: str) -> Peer:
        """Connect to an OSD. Unreachable, FsError: it does not answer, or is unknown."""
        try:
            async with asyncio.timeout(CONNECT_S):
                return await self._connections.peer(node)
        except TimeoutError:
            raise Unreachable(f"the object server on {node} does not answer", "is the node on? see `xos nodes`") from None

    async def known_osd(self, node: str) -> Peer:
        """As `osd`, for a name that somebody has typed. UsageError: there is none."""
        if node not in self.state.osds:
            known = ", ".join(sorted(self.state.osds)) or "none"
            raise UsageError(f"node {node[:64]} has no object server of VO {self.place.vo}", f"those that have one: {known}")
        return await self.osd(node)

    @property
    def state(self) -> DirState:
        """What the directory says now."""
        return self.directory.state

    def records(self) -> dict[int, VolumeRecord]:
        """The directory's records of volumes that this node's metadata server has, by id."""
        return {record.id: record for record in self.state.volumes.values() if record.mrc == self.node and not record.removed and not record.pending}


# -- scrub ---------------------------------------------------------------------------------------------------------------


async def scrub(vo: str | None, node: str | None) -> dict[str, Any]:
    """Read all columns of an OSD and compare them with their sums, with a progress bar; return what it found."""
    async with Servers(fs_sockets.choose(vo)) as servers:
        where = node or servers.node
        peer = await servers.known_osd(where)
        call = peer.open("osd.scrub", calls.params(messages.OsdScrub()))
        with bar("columns") as progress:
            task = progress.add_task(f"scrubbing {where}", total=None)
            while True:
                frame = await call.receive()
                if frame.kind is Kind.RESULT:
                    break
                progress.update(task, completed=frame.body["done"], total=frame.body["total"])
        answer = _with_volumes(frame.body, servers.state)
        paths = await _paths(servers.place, sorted({row["ino"] for row in answer["damaged"]})[:NAMED_MAX])
        return {"node": where, **answer, "damaged": [{**row, "path": paths.get(row["ino"])} for row in answer["damaged"]]}


async def _paths(place: Place, inos: list[int]) -> dict[int, str]:
    """Return the paths of those files that the caller may see by name. The result of a scrub must not be lost over that."""
    try:
        return dict(await place.ask("paths", {"inos": inos})) if inos else {}
    except XosError as error:
        is_refused = isinstance(error, RemoteError) and error.code == PermissionRefused.code
        reason = "only a scrub that is started on a core node shows paths" if is_refused else error.line()
        text_formats.note(f"the damaged files are not named: {reason}")
        return {}


def _with_volumes(answer: dict[str, Any], state: DirState) -> dict[str, Any]:
    names = {record.id: record.name for record in state.volumes.values()}
    for kind in ("damaged", "torn", "mended"):
        rows = calls.answer_of(answer.get(kind, []), list[DamageRow])  # an older server does not tell what it mends
        answer[kind] = [{**msgspec.structs.asdict(row), "volume": names.get(row.ino >> NUMBER_BITS, "?")} for row in rows]
    return answer


def tell_scrub(answer: dict[str, Any]) -> int:
    """Say what a scrub found; return the exit code."""
    print(f"{answer['node']}: {answer['files']} columns, {text_formats.size(answer['bytes'])}B were read and compared")
    files = {(row["volume"], row["ino"]): 0 for row in answer["damaged"]}
    for row in answer["damaged"]:
        files[row["volume"], row["ino"]] += row["count"]
    paths = {row["ino"]: row.get("path") for row in answer["damaged"]}
    for (volume, ino), count in sorted(files.items()):
        print(f"damaged: {count} block{'s' * (count != 1)} of " + (f"{paths[ino]} (inode {ino:x})" if paths[ino] else f"inode {ino:x} in volume {volume}"))
    if answer["torn"]:
        print(f"{sum(row['count'] for row in answer['torn'])} blocks were torn by a crash before they were synced; they were taken as they are")
    if answer["mended"]:
        print(f"{len(answer['mended'])} columns had a damaged header or another length; they are repaired")
    if files:
        text_formats.note("a block is healed if another replica has it intact; `xos fs health` counts the files that stay damaged, and names them to their owners and to administrators with --paths")
        return EXIT_FAILURE
    print("no damage")
    return 0


def bar(unit: str, *, guesses: bool = True) -> Progress:
    """Return a progress bar that counts so; of a terminal alone. It `guesses` the time left, or shows its task's field `left`."""
    left = TimeRemainingColumn() if guesses else TextColumn("{task.fields[left]}")
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TextColumn(unit), left)
    return Progress(*columns, console=Console(file=unfiltered(sys.stderr)), disable=not sys.stderr.isatty(), transient=True)


# -- fsck ----------------------------------------------------------------------------------------------------------------


class Report:
    """What a check found, said as it is found; and on a terminal what it is about, and for how long."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self.store = 0
        self.mended = 0
        self.findings: list[Finding] = []
        self._said = 0
        self._began_s = time.monotonic()

    @property
    def took_s(self) -> float:
        """How long the check has taken so far."""
        return time.monotonic() - self._began_s

    def begin(self, what: str, total: int | None = None) -> None:
        """Show what is done from now on, in `total` steps; None: nobody knows in how many."""
        for before in self._progress.task_ids:
            self._progress.remove_task(before)
        self._progress.add_task(what, total=total)

    def advance(self) -> None:
        """A step is done."""
        self._progress.advance(self._progress.task_ids[0])

    def say(self, line: str) -> None:
        """Print a line, the first SHOWN of them."""
        self._said += 1
        if self._said <= SHOWN:
            print(safe_line(line), flush=True)
        elif self._said == SHOWN + 1:
            print("(more of these are counted, not shown)", flush=True)

    def show(self, finding: Finding, *, repair: bool = False) -> None:
        """Print a finding. Those that no repair mends are all printed, because the administrator has to deal with each file."""
        if finding.mends:
            self.say(f"{finding.text}: {finding.mends}" if repair else finding.text)
        else:
            print(safe_line(finding.text), flush=True)


@contextmanager
def reporting() -> Iterator[Report]:
    """Show a report while it is made. Its lines stay on standard output, the rest is on standard error if that is a terminal."""
    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    console, live = Console(file=unfiltered(sys.stderr)), sys.stderr.isatty()
    with Progress(*columns, console=console, disable=not live, transient=True, redirect_stdout=sys.stdout.isatty()) as progress:
        yield Report(progress)


async def check(vo: str | None, *, repair: bool, adopter: str | None = None) -> int:
    """Check this node's MRC and the columns of its files; return the exit code.

    Without `repair` a running MRC is checked as of its last commit, and nobody is disturbed. With it the MRC is stopped meanwhile: programs that
    need it wait, and get errors if that takes long; those that work on what their node holds go on for some seconds. TryLater: another check or repair is under way.
    `adopter` is the member who gets the volumes that nobody knows.
    """
    if adopter is not None and not repair:
        raise UsageError("--adopt needs --repair")
    place = fs_sockets.choose(vo)
    paths = context.node_paths()
    folder = metadata_folder(paths, place.vo, headed_site(paths, place.vo)) / "mrc"
    if not (folder / "db").is_dir():
        raise UsageError(f"this node has no metadata server of VO {place.vo}", "core nodes and heads have one; `xos fs volumes` says which")
    busy = f"another check or repair of the files of VO {place.vo} runs on this node"
    with alone(place.run / "fsck.lock", busy), reporting() as report:
        async with Servers(place) as servers:
            _check_kept_here(servers)
            if adopter is not None:
                _check_adopter(servers, adopter)
            if repair:
                await _stand_alone(place)
                with paused(context.node_paths(), f"mrc.{place.vo}"):
                    text_formats.note(f"the metadata server is stopped while its store is repaired: {MEANWHILE}")
                    await _offline(folder, servers, report, repair=True, adopter=adopter)
                report.begin("starting the metadata server")
                await _wait_serving(place)
            else:
                try:
                    if (place.run / "mrc.sock").exists():
                        await _online(folder, servers, report)
                    else:
                        await _offline(folder, servers, report, repair=False)
                        text_formats.note("the metadata server does not run; `xos up` starts it")
                except (Unreachable, FolderInUse):
                    refuse_damaged(folder / "db")  # why it starts again and again
                    raise
    return _verdict(report, repair=repair)


def _check_kept_here(servers: Servers) -> None:
    """TryLater: another core node has taken the place of this one, whose store is a copy of that one's."""
    record = servers.state.mrcs.get(servers.node)
    if record is not None and record.node != servers.node:
        raise TryLater(
            f"the names of {servers.node} are served by {record.node} at present", "this node takes them back within some minutes: try again then"
        )


def _check_adopter(servers: Servers, adopter: str) -> None:
    """UsageError: unknown volumes cannot be given to this user here."""
    if servers.node not in servers.state.mrcs_at(""):
        raise UsageError("a head cannot adopt volumes", "run this command on a core node")
    if adopter not in servers.state.members:
        raise UsageError(f"the VO has no member {adopter[:64]!r} who is active", "`xos vo members` lists them")


async def _stand_alone(place: Place) -> None:
    """See that no other core node takes this one's place while its metadata server is stopped: what is mended would be lost. TryLater."""
    try:
        await place.ask("mrc.alone", calls.params(Alone()), socket="mrc")
    except Unreachable:  # it does not run, as it cannot use its store
        return
    except RemoteError as error:
        if error.code != "no-such-method":  # of an earlier version
            raise


async def _online(folder: Path, servers: Servers, report: Report) -> None:
    """Check beside the running MRC. What a first look finds is believed if a second one finds it, too: files come and go meanwhile."""
    first = await _look_online(folder, servers, report)
    if any(first):
        second = await _look_online(folder, servers, report)
        again = {*second[0], *(one.text for one in second[1])}
        first = [text for text in first[0] if text in again], [one for one in first[1] if one.text in again]
    for text in first[0]:
        report.say(text)
    for one in first[1]:
        report.show(one)
    report.store, report.findings = len(first[0]), first[1]


async def _look_online(folder: Path, servers: Servers, report: Report) -> tuple[list[str], list[Finding]]:
    columns = await list_columns(servers, report)
    report.begin("checking the metadata")
    status = await servers.place.ask("mrc.status", calls.params(messages.Status(messages.Who(0))), socket="mrc")
    snapshot = await wait_snapshot(folder, int(status["durable"]), patience_s=COMMIT_S)
    try:
        problems = [problem.text for problem in rules.check(snapshot, servers.records())]
        return problems, await _cross(snapshot, servers, columns)
    finally:
        snapshot.close()


async def _offline(folder: Path, servers: Servers, report: Report, *, repair: bool, adopter: str | None = None) -> None:
    """Check, and mend, the store of an MRC that does not run."""
    lock = Lock(folder)
    try:
        store = driver.open_checked(folder, repair=repair, known=servers.records())
        try:
            columns = await list_columns(servers, report)
            report.begin("checking the metadata")
            if repair:
                report.mended = rules.repair(store.kv, report.say, servers.records())
                if adopter is not None:
                    _adopt(store.kv, servers, columns, adopter, report)
            else:
                found = rules.check(store.kv, servers.records())
                report.store = len(found)
                for problem in found:
                    report.say(problem.text)
            findings = await _cross(store.kv, servers, columns)
            for finding in findings:
                report.show(finding, repair=repair)
            if repair:
                findings = _mend(store.kv, findings, report)
            report.findings = findings
        finally:
            store.close()
    finally:
        lock.close()


def _adopt(kv: Kv, servers: Servers, columns: Columns, owner: str, report: Report) -> None:
    state = State(kv, schema.unpack64(kv.get(schema.SEQ) or bytes(8)))
    volumes = {record.id: record for record in servers.state.volumes.values()}
    for name in objects.adopt(picture.look(kv), state, columns, servers.node, volumes, owner=owner, now_ns=time.time_ns()):
        print(f"volume {name} is created for {owner}; its files are in its folder lost+found", flush=True)
        report.mended += 1


def _mend(kv: Kv, findings: list[Finding], report: Report) -> list[Finding]:
    """Carry out what can be; return what is left."""
    state = State(kv, schema.unpack64(kv.get(schema.SEQ) or bytes(8)))
    for finding in findings:
        if finding.problem is not None:
            picture.sparing_snapshots(finding.problem.repair)(state)
            report.mended += 1
    if report.mended:
        rules.doubt_sessions(kv)
    rules.repair(kv, lambda _text: None)  # use is counted anew, and so on: not worth a line
    return [finding for finding in findings if finding.problem is None]


async def _cross(kv: Kv, servers: Servers, columns: Columns) -> list[Finding]:
    kv, _unreadable = sift(kv)
    seen, state, mrc = picture.look(kv), State(kv, 0), servers.node
    volumes = {record.id: record for record in servers.state.volumes.values()}
    inos = sorted(objects.suspects(seen, state, columns, mrc, volumes))
    if inos:
        columns = await _with_lengths(servers, columns, inos)
    snapshots = tuple((number, place.number) for number, row in seen.volumes.items() for place in row.record.snapshots)
    removed = {node: await _removed_at(await servers.osd(node), snapshots) for node in columns.rows}
    return objects.check(seen, state, replace(columns, removed=removed), mrc, volumes)


async def _removed_at(peer: Peer, snapshots: tuple[tuple[int, int], ...]) -> set[tuple[int, int]]:
    """Return the rows (volume, number of a snapshot) that an OSD has seen removed."""
    found: set[tuple[int, int]] = set()
    for at in range(0, len(snapshots), SNAPSHOTS_STEP):
        try:
            answer = await peer.call("osd.removed", calls.params(AskRemoved(snapshots[at : at + SNAPSHOTS_STEP])))
        except RemoteError as error:
            if error.code != "no-such-method":  # of an earlier version
                raise
        else:
            found.update(calls.answer_of(answer, list[tuple[int, int]]))
    return found.intersection(snapshots)


async def list_columns(servers: Servers, report: Report) -> Columns:
    """Ask all OSDs what they have, and what of it they know to be damaged; those that do not answer are silent."""
    rows: dict[str, list[ColumnRow]] = {}
    silent, damaged = set(), set()
    is_head = any(servers.node in heads for heads in servers.state.heads.values())
    asked = sorted(node for node, record in servers.state.osds.items() if record.knows_heads or not is_head)
    report.begin("asking the object servers", len(asked))
    for node in asked:
        try:
            peer = await servers.osd(node)
            status = await peer.call("osd.status", calls.params(messages.OsdStatus()))
            damaged |= {(node, row.ino, row.column) for row in calls.answer_of(status["damaged"], list[DamageRow]) if row.kind == "damaged"}
            rows[node] = await _columns_of(peer, ())
        except XosError as error:
            silent.add(node)
            text_formats.note(f"the object server on {node} is left out: {error.line()}")
        report.advance()
    since = {node: record.since for node, record in servers.state.osds.items()}
    return Columns(rows, frozenset(silent), frozenset(damaged), since)


async def files_here(vo: str) -> int:
    """Return of how many files of a VO the object server of this machine has data."""
    async with Servers(fs_sockets.choose(vo)) as servers:
        if servers.node not in servers.state.osds:
            return 0
        return len({row.ino for row in await _columns_of(await servers.osd(servers.node), ()) if row.state == "there"})


async def _columns_of(peer: Peer, inos: tuple[int, ...]) -> list[ColumnRow]:
    rows: list[ColumnRow] = []
    call = peer.open("osd.columns", calls.params(messages.OsdColumns(inos)))
    async for found in call.events():
        rows += calls.answer_of(found, list[ColumnRow])
    return rows


async def _with_lengths(servers: Servers, columns: Columns, inos: list[int]) -> Columns:
    """Ask again for some files: with their lengths, and whether they are still there."""
    wanted = frozenset(inos)
    rows = {}
    for node, known in columns.rows.items():
        kept = [row for row in known if row.ino not in wanted]
        peer = await servers.osd(node)
        for at in range(0, len(inos), INOS_STEP):
            kept += await _columns_of(peer, tuple(inos[at : at + INOS_STEP]))
        rows[node] = kept
    return replace(columns, rows=rows)


async def _wait_serving(place: Place) -> None:
    """Wait until the MRC answers again, so that whoever comes next finds it."""
    await _until(lambda: place.ask("mrc.status", calls.params(messages.Status(messages.Who(0))), socket="mrc"))


async def _until(ask: Callable[[], Awaitable[Any]]) -> None:
    last: XosError | None = None
    try:
        async with asyncio.timeout(COMMIT_S):
            while True:
                try:
                    await ask()
                except Unreachable as error:
                    last = error
                else:
                    return
                await asyncio.sleep(0.1)
    except TimeoutError:
        raise Unreachable("the metadata server did not start again", "see its log; `xos up` starts it") from last


def _verdict(report: Report, *, repair: bool) -> int:
    away = sum(finding.is_away for finding in report.findings)
    remedies = [finding.remedy for finding in report.findings if finding.remedy]
    lost = sum(not (finding.mends or finding.is_away or finding.remedy) for finding in report.findings)
    found = report.store + len(report.findings)
    left = found - lost - away - len(remedies)
    if repair and report.mended:
        print(f"{report.mended} problems, repaired")
    if found == 0:
        print("sound")
        return 0
    if away:
        text_formats.note(f"{away} findings are files on nodes that have left: they are there again when those join again. Remove them only if a node is gone for good")
    if lost:
        text_formats.note(f"{lost} findings are lost data, which no repair brings back: remove these files, then restore them from a backup")
    for remedy in dict.fromkeys(remedies):
        text_formats.note(remedy)
    if left and repair:
        text_formats.note(f"{left} findings could not be settled yet; `xos fs fsck` tells whether they are later")
    elif left:
        text_formats.note(
            f"{left} problems; `xos fs fsck --repair` fixes them. It stops the metadata server for about as long as this check "
            f"took ({math.ceil(report.took_s)} s): {MEANWHILE}"
        )
    return EXIT_FAILURE
