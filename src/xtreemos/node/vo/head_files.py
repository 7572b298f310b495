"""The files of a site's head, in the folder of the VO: the owner's consent, the site's keys, and the files of the head's server."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.fabric.natsserver import SLACK_US, command, gate_env
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import NodeConfig
from xtreemos.vo.errors import BadKeyFile
from xtreemos.vo.pki.authority_keys import has_grid_keys
from xtreemos.vo.pki.site_keys import SiteKeys
from xtreemos.vo.records.grid_file import SiteEntry, load_grid


class Consent(msgspec.Struct, frozen=True):
    """The site of which the owner lets this machine be a head."""

    site: str


class HeadRecord(msgspec.Struct, frozen=True):
    """A head's part in the fabric `id`. Its `server` has a name that no earlier one had, and `peers` are the route listeners."""

    id: str
    server: str
    keys: SiteKeys
    peers: tuple[str, ...] = ()


class HeadFiles:
    """The files of one VO."""

    def __init__(self, vo_folder: Path) -> None:
        self._consent = vo_folder / "head-consent.json"
        self.folder = vo_folder / "site"
        self._record = self.folder / "head.secret"
        self.backups = self.folder / "backups"
        """They are deleted with the keys, so no queue is restored into a later fabric of the site."""
        self.server_config = self.folder / "nats.conf"
        """The supervisor runs the server while this file exists."""

    @classmethod
    def of(cls, paths: NodePaths, vo: str) -> HeadFiles:
        """Return the files of a VO on this node."""
        return cls(paths.private / "vo" / vo)

    def allowed_site(self) -> str:
        """Return the site that the owner has allowed; "" for none. A damaged file allows nothing."""
        try:
            return formats.from_json(self._consent, self._consent.read_bytes(), Consent).site
        except (FileNotFoundError, msgspec.DecodeError):
            return ""

    def allow(self, site: str) -> None:
        """Store the owner's decision; "" withdraws it."""
        if site:
            write_atomically(self._consent, formats.to_json(Consent(site)))
        else:
            self._consent.unlink(missing_ok=True)

    def load(self) -> HeadRecord | None:
        """Return the head's record, if there is one. Raises BadKeyFile, NewerFormat."""
        try:
            return formats.from_json(self._record, self._record.read_bytes(), HeadRecord)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError) as error:
            raise BadKeyFile(f"{self._record} cannot be read", f"delete {self.folder}, then see `xos site replace`") from error

    def save(self, record: HeadRecord) -> None:
        """Store the head's record."""
        self.folder.mkdir(mode=0o700, exist_ok=True)
        write_atomically(self._record, formats.to_json(record))

    def saved_at(self) -> float:
        """Return when the head's record was stored; 0 if there is none."""
        try:
            return self._record.stat().st_mtime
        except FileNotFoundError:
            return 0

    def delete(self) -> None:
        """Delete the keys and everything that the stopped server has stored."""
        self._record.unlink(missing_ok=True)
        if self.folder.exists():
            shutil.rmtree(self.folder)


def headed_site(paths: NodePaths, vo: str) -> SiteEntry | None:
    """Return the site of which this machine is a head in a VO, by its grid file."""
    entry = load_grid(paths.dir).vos.get(vo) if HeadFiles.of(paths, vo).folder.exists() and paths.grid_json.exists() else None
    return entry.site if entry and entry.site and entry.site.is_head else None


def headed_vo(paths: NodePaths, config: NodeConfig) -> str:
    """Return the VO in which this machine is a head or may become one; "" if there is none."""
    return next((vo for vo in config.vos if (files := HeadFiles.of(paths, vo)).allowed_site() or files.server_config.exists()), "")


def obstacle(paths: NodePaths, config: NodeConfig, vo: str) -> str:
    """Say why this machine cannot be a head in a VO; "" if it can. A machine has the ports for one nats-server."""
    if config.core or has_grid_keys(paths.private):
        return "it is a core node of a grid"
    other = headed_vo(paths, config)
    return f"it is offered as a head in VO {other}" if other not in ("", vo) else ""


def server_folder(paths: NodePaths, config: NodeConfig) -> Path:
    """Return the folder of this machine's nats-server, as a core node or as a head. Other machines have no such folder."""
    vo = "" if config.core else headed_vo(paths, config)
    return HeadFiles.of(paths, vo).folder if vo else paths.fabric


def service_rows(paths: NodePaths, config: NodeConfig) -> list[dict[str, Any]]:
    """Return the supervisor's row for the server of a head; none on other machines."""
    found = [path for vo in config.vos if not config.core and (path := HeadFiles.of(paths, vo).server_config).exists()]
    return [{"name": "nats-server", "argv": command(path), "env": gate_env(), "slack_us": SLACK_US} for path in found[:1]]
