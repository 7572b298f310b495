"""The four ways to damage a file, and what becomes of each kind of file that `docs/protocols/formats.md` lists for nodes."""

from __future__ import annotations

import os
import re
import shutil
import struct
from pathlib import Path
from typing import NamedTuple

FORMATS = Path(__file__).parents[2] / "docs/protocols/formats.md"
DAMAGES = ("flip", "truncate", "delete", "older")
IS_SHORT = os.environ.get("XOS_DAMAGE") == "short"


class Fate(NamedTuple):
    """`group` is the round of `test_damaged_files.py` that damages such files, if its node has any; "" for none.

    The files of one group are independent: none is used to repair another, and no damage hides another.
    """

    group: str
    outcome: str


RESTORED = Fate("stores", "restored from its spare copy; an older copy counts as intended")
OPTIONAL = Fate("stores", "restored from its spare copy; a deletion or an older copy counts as intended")
LIMITING = Fate("stores", "restored from its spare copy, unless it was written since")
GRANTING = Fate("stores", "restored from its spare copy, unless it was written since or deleted")
REWRITTEN = Fate("stores", "written anew, or not needed")
OF_NATS = Fate("", "the tests of the fabric's stores damage it")
_KINDS = {
    RESTORED: """grid.json node/node.json node/reservations.json node/*.secret node/vo/*/*.secret node/owner.key node/fabric/*.pem
        node/fs/*/mrc/signing.key node/fs/*/standby/*/signing.key node/fs/*/osd/osd-disk.json node/vo/*/attributes.json
        node/core-backup.json node/vo/*/former-certificates node/stopped-at node/vo/*/isolated node/vo/*/site/*.pem""",
    LIMITING: "node/lending.json node/policy.cedar node/paused node/pause-at",
    GRANTING: "node/tags node/balance node/cluster-owners node/folders.json node/vo/*/head-consent.json node/trusts",
    OPTIONAL: """node/grow.json node/fs/*/mrc/group.json node/fs/*/standby/*/group.json node/cluster.json
        node/vo/*/site/head.secret node/moved.json node/trusts.json""",
    Fate("", "only a node with GPUs has it, and counts a damaged one as empty"): "node/gpu-self-test.json",
    Fate("stores", "rebuilt from its spare copy"): "node/accounts.sqlite*",
    Fate(
        "stores", "begun anew, or without the ended attempts that have changed; an older copy is not noticed"
    ): "node/jobs.sqlite* node/usage.sqlite*",
    Fate("stores", "copied from another core node, if its pages or its checksum are wrong"): "node/fs/*/mrc/db/*",
    Fate("logs", "copied from the primary"): "node/fs/*/standby/*/db/*",
    Fate("logs", "copied from another core node"): "node/fs/*/mrc/log/*",
    Fate("stores", "copied from the primary"): "node/fs/*/standby/*/log/*",
    Fate("stores", "rebuilt from the columns"): "node/fs/*/osd/marks/*",
    Fate("logs", "copied from another replica"): "node/fs/*/osd/columns/*",
    Fate("stores", "`xos health` names it; an older copy is not noticed"): """node/backups/*/*/*.json node/backups/*/*/*.snapshot
        node/vo/*/site/backups/*""",
    Fate("stores", "`xos health` names a broken chain; a missing end is noticed only in xosd's own log"): """node/vo/*/*.jsonl
        node/fs/*/*/audit*.jsonl node/fs/*/standby/*/audit*.jsonl""",
    REWRITTEN: """bin/* node/services.json node/fabric/nats.conf node/ssh/*/* node/vo/*/site/nats.conf
        node/fs/*/mrc/lock node/fs/*/standby/*/lock node/fs/*/standby/*/port node/folders.lock node/vo/*/shut
        node/contact-* node/vo/*/contact-* node/job-addresses node/vo/*/audit.damaged node/vo/*/audit.accepted""",
    Fate("stores", "refused if it is needed"): "node/grow/*/*.json node/grow/*/*.snapshot",
    Fate("stores", "`xos health` names a broken chain; `dissolved` is restored from its spare copy"): "node/audits/*/*",
    Fate("stores", "the purge ends all the same; without its mark it is as if it had never been confirmed"): "node/purge-*",
    Fate("stores", "a job with a damaged exit record counts as lost; damaged output is not noticed"): "node/jobs/*",
    Fate("stores", "pieces, catalogs and hashes are fetched or computed anew"): "node/images/*",
    OF_NATS: """node/fabric/*/jetstream/* node/fabric/jwt/* node/vo/*/site/*/jetstream/* node/vo/*/site/jwt/*
        node/fabric/*.ledger node/fabric/damaged/* node/fabric/*/found.txt node/fabric/*/lost/*
        node/vo/*/site/*.ledger node/vo/*/site/damaged/* node/vo/*/site/*/found.txt node/vo/*/site/*/lost/*""",
    Fate("", "syslog gets entries again: see test_audit_syslog.py"): "node/vo/*/syslog-cursors.json",
    Fate("", "a damaged spare is written anew: see test_spares.py"): "node/*.spare node/*.damaged node/repairs",
    Fate("", "as the same file of a core node"): "node/fs/*/site-*/*",
    Fate("", "not damaged by this test"): """node/roots/* node/scratch/* personal.json node/fs/*/osd/witness.json
        core-backup/* restore.json restore/* restore-trial/* replaced-*/*""",
}
KINDS = {pattern: fate for fate, patterns in _KINDS.items() for pattern in patterns.split()}


def listed_for_nodes() -> set[str]:
    """Return the patterns in the table of formats, without those of users' homes."""
    cells = [line.split("|")[1] for line in FORMATS.read_text().splitlines() if line.startswith("| `")]
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell) if not name.startswith(("~", "mounts/"))}


def flip(path: Path, at: int, bit: int = 0) -> None:
    """Change one bit as a disk does: the file's times stay."""
    status = path.stat()
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, at)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1 << bit]), at)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def flip_in_row(path: Path, part: bytes) -> None:
    """Change the last bit of each occurrence of `part` in a database, so that its pages stay sound."""
    places = [found.end() - 1 for found in re.finditer(re.escape(part), path.read_bytes())]
    assert places, f"{path} has no {part!r}"
    for at in places:
        flip(path, at)


def _root_page_of_lmdb(data: bytes) -> int:
    """Return where the root page of the rows begins, which is with its own number; 0 if there are no rows."""
    (page_bytes,) = struct.unpack_from("<I", data, 40)
    _commit, root = max(struct.unpack_from("<qqq", data, head + 128)[::-2] for head in (0, page_bytes))
    return max(root, 0) * page_bytes


def damage(path: Path, how: str, older: Path | None = None) -> bool:
    """Damage a file in the middle of its contents, and tell whether that has changed anything."""
    data = path.read_bytes().rstrip(b"\0")
    if how == "delete":
        path.unlink()
    elif how == "older":
        if older is None or not older.exists() or older.read_bytes().rstrip(b"\0") == data:
            return False
        shutil.copy2(older, path)
    elif not data:
        return False
    elif how == "truncate":
        status = path.stat()
        os.truncate(path, len(data) // 2)
        if any(path.match(pattern) for pattern, fate in KINDS.items() if fate in (LIMITING, GRANTING)):  # or else it is an edit
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    else:
        flip(path, _root_page_of_lmdb(path.read_bytes()) if path.name == "data.mdb" else len(data) // 2)
    return True
