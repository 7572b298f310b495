"""Compares a backup with the node that it would replace. Any file of that node may be damaged, so each fact has several sources."""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.node import spares
from xtreemos.node.backup.core_catalog import CoreBackup
from xtreemos.node.config import NodeConfig, load_node
from xtreemos.node.vo import archive
from xtreemos.node.vo.runtime import load_credential
from xtreemos.vo.pki.authority_keys import IssuingKeys, has_issuing_keys, load_vo
from xtreemos.vo.records.document import Trust
from xtreemos.vo.records.grid_file import load_grid

log = logging.getLogger(__name__)


def readable_node(paths: NodePaths) -> NodeConfig | None:
    """Return the machine's settings; None if they are missing or damaged. NewerFormat."""
    try:
        return load_node(paths)
    except formats.NewerFormat:
        raise
    except (XosError, OSError) as error:
        log.debug("this machine has no readable node: %s", error)
        return None


def identify(paths: NodePaths) -> NodeConfig | None:
    """Return the machine's last sound settings; None if it is in no VO and has none. UsageError, NewerFormat."""
    if (config := readable_node(paths)) is not None:
        return config
    path = paths.private / "node.json"
    if (data := spares.last_sound(path)) is not None:
        with contextlib.suppress(msgspec.DecodeError):
            return formats.from_json(path, data, NodeConfig)
    if any(paths.private.glob("vo/*/node.secret")):
        raise UsageError(
            f"{path} and its spare copy are unreadable, so this machine may be another node, or one of three core nodes",
            f"if it is neither, move {paths.private / 'vo'} away and repeat the command",
        )
    return None


def check_replaceable(present: NodeConfig | None, backup: CoreBackup) -> None:
    """Raise UsageError if the machine is known to be another node than the backup's. A grid without VOs holds nothing. Pure."""
    if present is None or not present.vos:
        return
    if (present.name, int(present.created_at)) != (backup.node, backup.founded_at):
        text = f"this machine is node {present.name}, and backup {backup.id} is of another node, {backup.node}"
        raise UsageError(text, "restore on another machine, or first let this one leave its VOs with `xos leave --purge`")
    if present.routes:
        raise UsageError("this machine has become one of three core nodes since the backup", "replace it: see `xos join --help`")


def refuse_revival(paths: NodePaths, state: NodePaths) -> None:
    """Raise UsageError if the restored `state` has issuing keys that this machine has replaced, or a VO that it has dissolved."""
    way_out = f"take a newer backup; without one, run `xos down`, move {paths.dir} away, restore, and at once repeat"
    for folder in filter(has_issuing_keys, sorted(state.private.glob("vo/*"))):
        old = IssuingKeys(load_vo(folder)).trust
        if archive.is_dissolved(state, old.vo, old.root_sha256):  # the restored node completes the dissolution
            continue
        newer = [
            one.document
            for one in _documents(paths, old.vo)
            if one.root_sha256 == old.root_sha256 and one.document.version > old.document.version
        ]
        if archive.is_dissolved(paths, old.vo, old.root_sha256) or any(one.dissolved_at for one in newer):
            raise UsageError(f"VO {old.vo} was dissolved after this backup", f"{way_out} `xos vo dissolve`")
        if any(one.ssh_user_ca != old.document.ssh_user_ca for one in newer):  # a mere renewal changes no key
            raise UsageError(f"the keys of VO {old.vo} were replaced after this backup", f"{way_out} `xos vo renew --new-keys`")


def _documents(paths: NodePaths, vo: str) -> Iterator[Trust]:
    folder = paths.private / "vo" / vo
    sources: tuple[Callable[[], Trust], ...] = (
        lambda: IssuingKeys(load_vo(folder)).trust,
        lambda: load_credential(folder).trust,
        lambda: load_grid(paths.dir).entry(vo).trust(),
    )
    for read in sources:
        try:
            yield read()
        except formats.NewerFormat:
            raise
        except (XosError, OSError, ValueError) as error:
            log.debug("a document of VO %s cannot be read: %s", vo, error)


def has_numbers_of(table: Path, older: Path) -> bool:
    """Tell whether each uid and gid of an older table has the same owner in `table`, or is retired there. sqlite3.Error."""
    own = _numbers(table)
    return not older.exists() or all(row in own or (row[0], str(row[0]), "") in own for row in _numbers(older))


def _numbers(table: Path) -> set[tuple[int, str, str]]:
    with contextlib.closing(sqlite3.connect(table)) as database:
        return set(database.execute("SELECT uid, user, vo FROM account UNION ALL SELECT gid, name, vo FROM team"))
