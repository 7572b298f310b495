"""The node's side of audit heads: it notes with the VO how far each audit is, and compares its file with what was noted.

Whoever takes records off the end of a node's audit, or writes it anew, does not reach what a core node keeps. What was decided in
the last NOTE_S seconds before is not noted yet; and a node whose daemon itself is hostile notes what it likes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import Unreachable, XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.vo import archive
from xtreemos.vo.audit import program_log
from xtreemos.vo.audit.audit_log import GENESIS, Audit, AuditRecord, Head, first_seq, parts_of, verify_file, verify_rest
from xtreemos.vo.audit.search import Question, printable, subject_of
from xtreemos.vo.errors import AuditBroken

log = logging.getLogger(__name__)

NOTE_S: Final = 10.0
AGAIN_S: Final = 30.0
ACCEPTED: Final = "audit.accepted"
"""Beside the log: the findings that the node's owner has accepted, one a line."""

Ask = Callable[[str, Mapping[str, Any]], Awaitable[Any]]
"""(method of the CDA, params) -> its answer, asked as this node; raises XosError."""


async def noted_head(ask: Ask) -> Head | None:
    """Return what the VO has noted of this node's audit, None if nothing yet; raises XosError."""
    rows = (await ask("audit_heads", {}))["heads"]
    return Head(int(rows[0]["count"]), str(rows[0]["hash"])) if rows else None


async def note_for_ever(vo: str, audit: Audit, ask: Ask, report: Callable[[str], None]) -> None:
    """Keep the VO's note of `audit` not more than NOTE_S behind. `report` hears the finding if the two contradict each other.

    The note then stays as evidence until the owner has accepted the finding. After that the log itself records the finding.
    """
    accepted: Head | None = None
    while True:
        noted, reason = await _note_until_contradicted(vo, audit, ask, accepted)
        finding = f"{audit.path} is broken or does not continue the VO's note ({noted.count} records, hash {noted.hash[:16]})"
        if not await asyncio.to_thread(_is_accepted, audit.path, finding):
            log.error("VO %s: %s; nothing of it is noted until the finding is accepted", vo, reason)
            report(finding)
        while not await asyncio.to_thread(_is_accepted, audit.path, finding):  # the owner renames a file
            await asyncio.sleep(NOTE_S)
        try:
            audit.append(AuditRecord(int(time.time()), vo, "owner", "audit.accept", True, finding))
            accepted = noted
        except XosError as error:
            log.info("VO %s: the accepted finding is not recorded yet: %s", vo, error)
            await asyncio.sleep(AGAIN_S)


def _is_accepted(path: Path, finding: str) -> bool:
    with contextlib.suppress(OSError):  # nothing was ever accepted
        return finding in path.with_name(ACCEPTED).read_text(errors="replace").splitlines()
    return False


async def _note_until_contradicted(vo: str, audit: Audit, ask: Ask, accepted: Head | None) -> tuple[Head, str]:
    """Return the VO's note that the log contradicts, and why. The VO takes no note that is behind the `accepted` one.

    Compared is first what an earlier daemon left: a file that was cut meanwhile must not become the noted one by growing again.
    """
    noted, compared = accepted, accepted is not None
    while True:
        try:
            if not compared:
                await _compare(audit, noted := await noted_head(ask))
                compared = True
            head = audit.position()
            if noted is None or head.count > noted.count:
                await audit.durable(head.count)
                await ask("audit_note", {"count": head.count, "hash": head.hash})
                noted = head
        except XosError as error:
            if error.code == AuditBroken.code and not compared:
                return noted or Head(0, GENESIS), error.line()
            compared &= error.code != AuditBroken.code
            log.info("VO %s: the audit is not noted now: %s", vo, error)
            await asyncio.sleep(AGAIN_S * random.uniform(0.5, 1.5))  # no secret
            continue
        await asyncio.sleep(NOTE_S * random.uniform(0.8, 1.2))  # no secret


async def _compare(audit: Audit, noted: Head | None) -> None:
    """Check what was written since the VO noted something, and that it follows upon that."""
    await audit.durable(audit.position().count)
    skip = max(0, noted.count - 1) if noted is not None else 0
    await asyncio.to_thread(verify_file, audit.path, noted, skip=skip)


def audit_path(paths: NodePaths, vo: str) -> Path:
    """Where this node's audit of a VO is."""
    return paths.private / "vo" / vo / "audit.jsonl"


def check_noted(path: Path, noted: Mapping[str, Any] | None) -> str:
    """Compare the file with the VO's note (`count`, `hash`; None if there is none yet); return one line for people.

    Raises:
        AuditBroken: records are gone, or are not those that were noted.
    """
    head = Head(int(noted["count"]), str(noted["hash"])) if noted is not None else None
    if not path.exists():
        if head is None:
            raise Unreachable(f"there is no audit {path} and the VO has noted none", "ask on a node of that VO")
        raise AuditBroken(f"{path}: the VO noted {head.count} records and the file is gone", "ask who took it")
    count, _hash = verify_file(path, head)
    gone = first_seq(parts_of(path)[0])
    records = f"{count} records" + (f", of which the first {gone} were deleted" if gone else "")
    if head is None:
        return f"{records}, the chain is whole; the VO has not noted any yet"
    behind = f"; {count - head.count} later ones are not noted yet" if count > head.count else ""
    return f"{records}, the chain is whole and agrees with the VO's note of {head.count}{behind}"


def files_of(paths: NodePaths, vo: str) -> list[Path]:
    """Return this node's audit files of a VO: its own, its file servers', and those about programs."""
    own, servers = paths.private / "vo" / vo, paths.private / "fs" / vo
    folders = (own, servers / "mrc", servers / "osd", *sorted(servers.glob("standby/*")))
    folders += (*sorted(servers.glob("site-*/mrc")), *sorted(servers.glob("site-*/standby/*")))
    files = (*(folder / "audit.jsonl" for folder in folders), own / program_log.OLDER, own / program_log.FILE)
    return [path for path in files if path.exists()]


def audit_lines(paths: NodePaths, vo: str, count: int, **filters: Any) -> tuple[int, list[dict[str, Any]]]:
    """Check this node's audits of a VO, its own and its file servers', and what it noted of programs.

    Returns:
        (how many decisions they have, the last `count` of them, oldest first). `filters`: further fields of `Question`.
    """
    question = Question(count=count, **filters)
    found = [path for path in files_of(paths, vo) if path.name == "audit.jsonl"]
    archived = [] if found else archive.logs_of(paths, vo)
    if not found and not archived:
        raise Unreachable(f"this node keeps no audit of VO {vo}", "ask on a core node")
    chains, total = list[Iterable[bytes]](), 0  # each has its newest line first
    for path in archived:
        if path.name.endswith("-audit.jsonl"):
            found.append(path)
        elif path.name.endswith((program_log.FILE, program_log.OLDER)):  # its oldest entries may have been dropped
            verify_rest(lines := program_log.whole_lines(path), str(path))
            chains.append(reversed(lines))
            total += len(lines)
    for path in found:
        total += verify_file(path, may_be_torn=bool(archived))[0]
        chains.append(line for part in reversed(parts_of(path)) for line in reversed(program_log.whole_lines(part)))
    chains.append(reversed(lines := program_log.read(audit_path(paths, vo).parent)))
    total += len(lines)
    rows: list[dict[str, Any]] = []
    for chain in chains:
        matching = (row for line in chain if question.matches(row := json.loads(line)))
        rows += reversed(list(itertools.islice(matching, question.count)))
    return total, sorted(rows, key=lambda row: row["at"])[-question.count :]


def audit_text(row: Mapping[str, Any]) -> str:
    """Return a record as a line for people: when, whether, who, what, of or to whom, why. Strangers chose some of it: it does not reach a terminal raw."""
    about = subject_of(row)
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["at"]))
    when += f"  {row['node']:<12}" if "node" in row else ""
    line = f"{when}  {'yes' if row['allowed'] else 'NO':<4} {row['who']:<22} {row['what']:<19} {about:<19} {row['why']}".rstrip()
    return printable(line)
