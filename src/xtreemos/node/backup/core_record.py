"""The file in which the only core node notes where it may be backed up, and when that last succeeded.

The plans are in a VO's bucket, which every holder of that VO's issuing keys can write. A backup of the node also has the keys of its
other VOs, so it goes only to a repository that root of this machine has named, with that password.
"""

from __future__ import annotations

import hashlib
import logging
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.backup.repository import PASSWORD, Repository
from xtreemos.node.config import NodeConfig, carries
from xtreemos.vo.pki.authority_keys import has_root, load_vo

log = logging.getLogger(__name__)

FILE: Final = "core-backup.json"
GROWN: Final = "grown"


class Record(msgspec.Struct, frozen=True):
    """The contents of `FILE`."""

    done_at: int = 0
    """When the newest backup began, in seconds since 1970; 0 if there is none."""
    allowed: dict[str, str] = {}
    """The `fingerprint` of each repository that root has named, by its location."""
    stored: dict[str, str] = {}
    """The `authority` that each repository was last told of, by its location."""


def is_only_core(config: NodeConfig) -> bool:
    """Tell whether no other machine has this node's state. A personal grid has no backups."""
    return config.core and not config.routes and config.rootless is None


def fingerprint(repository: Repository) -> str:
    """Return a digest that changes with the location and the password."""
    return hashlib.sha256(f"{repository.location}\0{repository.secrets[PASSWORD]}".encode()).hexdigest()


def authority(paths: NodePaths, config: NodeConfig) -> str:
    """Return a digest of the facts that no restore should undo: the keys, the dissolutions, and the growth to three core nodes."""
    if config.routes:
        return GROWN
    folders = [paths.private / "vo" / vo for vo in config.vos if carries(paths, config, vo)]
    keys = [(load_vo(folder).x509_key, has_root(folder)) for folder in folders]
    dissolved = sorted(path.parent.name for path in paths.private.glob("audits/*/dissolved"))  # see node/vo/archive.py
    return hashlib.sha256(msgspec.msgpack.encode((keys, dissolved))).hexdigest()


def is_behind(paths: NodePaths, config: NodeConfig, repository: Repository) -> bool:
    """Tell whether a repository has backups of this node, and the node's `authority` has changed since. XosError."""
    record, location = load(paths), repository.location
    if location not in record.stored or record.allowed.get(location) != fingerprint(repository):
        return False
    return record.stored[location] != authority(paths, config)


def _path(paths: NodePaths) -> Path:
    return paths.private / FILE


def load(paths: NodePaths) -> Record:
    """Read the record. Without a readable one, `xos health` asks for a backup, which writes a new one. NewerFormat."""
    try:
        return formats.from_json(_path(paths), _path(paths).read_bytes(), Record)
    except FileNotFoundError:
        return Record()
    except (OSError, msgspec.DecodeError) as error:
        log.warning("%s cannot be read: %s", _path(paths), error)
        return Record()


def save(paths: NodePaths, record: Record) -> None:
    """Replace the record."""
    write_atomically(_path(paths), formats.to_json(record))
