"""Checks a server's store, and then becomes the server. The supervisor starts nats-server only through this module.

    python -m xtreemos.fabric.store.gate start BINARY -c CONFIG     check, and execute the server
    python -m xtreemos.fabric.store.gate quick|thorough CONFIG      survey the running server's store; prints the damage

nats-server cuts a damaged file off and serves the rest, as a follower and as a leader (its issue 7549). So a damaged replica is held back here
until xosd has set it aside (`node/core/store.py`). A lone server has nobody to copy from: it starts without the damaged streams,
which are unavailable until they are restored.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from xtreemos.fabric.store import damage, ledger, rules
from xtreemos.fabric.store.survey import Finding, survey

HELD_LOOK_S: Final = 0.5
NAMED_MAX: Final = 3
LATE_S: Final = 15.0
"""A replica that may lack keys waits until xosd has seen the other two work without it, but at most so long: they may be down."""


def store_of(config_file: Path) -> Path | None:
    """Return the store by a server's configuration; None if the server only relays."""
    found = re.search(r'store_dir: (".*")', config_file.read_text())
    return Path(json.loads(found[1])) if found else None


def describe(found: Sequence[Finding]) -> str:
    """Return the first findings in one line."""
    return "; ".join(map(str, found[:NAMED_MAX]))


def check(store: Path, *, is_thorough: bool, seals: bool = False) -> list[Finding]:
    """Survey a store, and renew its ledger. `seals`: the server has ended, and only `admit` starts it again."""
    with damage.locked(store):
        return _check(store, is_thorough=is_thorough, seals=seals)


def _check(store: Path, *, is_thorough: bool, seals: bool = False) -> list[Finding]:
    before = ledger.load(store)
    after, found = survey(store, before, {} if before.is_sealed else ledger.load_ends(store), is_thorough=is_thorough)
    if found and before.is_sealed:
        return found  # the next survey must find it again
    try:
        ledger.save(store, ledger.Ledger(after.logs, is_sealed=seals and not found))
    except OSError as error:  # a server starts on a full disk, too. An old ledger does no harm, but an old seal would
        _say(f"the ledger of {store} cannot be written: {error.strerror}")
        if before.is_sealed:
            ledger.path_of(store).unlink()
    return found


def seal(config_file: Path) -> None:
    """Note the exact files of a server that has ended, if this machine has one."""
    if config_file.exists() and (store := store_of(config_file)) and store.exists():
        check(store, is_thorough=False, seals=True)


def admit(store: Path) -> bool:
    """Check the store of a stopped server, and tell whether the server may start. Raises OSError if damage cannot be noted."""
    store.mkdir(mode=0o700, exist_ok=True)
    with damage.locked(store):
        if damage.why_held(store):
            return False
        while found := _check(store, is_thorough=True):
            _say(f"the store {store} is damaged: {describe(found)}")
            if store.name != damage.LONE_STORE:
                damage.hold(store, describe(found))
                return False
            _say(f"the damaged streams are set aside in {_set_streams_aside(store, found)}")
        ledger.ends_path(store).unlink(missing_ok=True)  # a restore may shorten the streams
        damage.reserve_lost(store.parent)
        return True


def _wait_for_admission(config_file: Path) -> None:
    while store := store_of(config_file):
        before = ledger.load(store)
        (store / damage.WAITING).unlink(missing_ok=True)  # of a gate that was killed
        if not admit(store):
            time.sleep(HELD_LOOK_S)  # xosd or the operator moves the store away
            continue
        if store.name != damage.LONE_STORE and rules.may_lack_keys(before.logs, ledger.load(store).logs):
            _say(f"the store {store} may lack records, so its server waits up to {LATE_S:.0f} s for the others to elect leaders")
            _wait_for_leaders(store / damage.WAITING)
        return


def _wait_for_leaders(mark: Path) -> None:
    end_s, is_marked = time.monotonic() + LATE_S, True
    try:
        mark.touch()
    except OSError as error:
        is_marked = False
        _say(f"xosd cannot shorten the wait: {error.strerror}")
    while time.monotonic() < end_s and (mark.exists() or not is_marked):
        time.sleep(HELD_LOOK_S)
    mark.unlink(missing_ok=True)


def _set_streams_aside(store: Path, found: Sequence[Finding]) -> Path:
    """The damaged streams move last, so that the next start finds them again if this one is interrupted."""
    root, damaged, lost = store / "jetstream", {one.folder for one in found}, set[str]()
    for one in found:
        present = [folder.name for folder in root.glob(f"{one.account}/streams/[!.]*/")]
        names = rules.restored_with(one.name, present)
        damage.mark_lost(store, one.account, names)
        lost |= {f"{one.account}/streams/{name}" for name in names}
    parts = {name: root / name for name in (*sorted(lost - damaged), *sorted(damaged)) if (root / name).is_dir()}
    folder = damage.set_aside(store, parts, describe(found))
    damage.reserve_lost(store.parent)
    return folder


def _say(line: str) -> None:
    with contextlib.suppress(OSError):  # the log's disk is full
        os.write(2, f"{time.strftime('%Y/%m/%d %H:%M:%S', time.gmtime())} [ERR] {line}\n".encode())


def main(mode: str, *words: str) -> None:
    """See the module."""
    config_file = Path(words[-1])
    if mode == "start":
        damage.drop_outdated_ledgers(config_file)  # a head's server may start before xosd has written its configuration
        _wait_for_admission(config_file)
        os.execv(words[0], words)  # noqa: S606  # no shell wanted
    elif store := store_of(config_file):
        os.nice(10)
        sys.stdout.write(describe(check(store, is_thorough=mode == "thorough")))


if __name__ == "__main__":
    main(*sys.argv[1:])
