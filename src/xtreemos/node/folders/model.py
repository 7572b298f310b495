"""The owner's folders, who may see them, and which of them a job gets. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from xtreemos.aem.definition.legacy import command_of
from xtreemos.aem.folders import SEARCH_PATHS, identity, is_in, paths_used
from xtreemos.aem.jobspec import JobSpec
from xtreemos.names import check_user, check_vo


class Folder(msgspec.Struct, frozen=True, kw_only=True):
    """One folder. `source` is `path` without symbolic links; `mount` is the mount point that held it when it was added."""

    path: str
    source: str
    mount: str = "/"
    submounts: tuple[str, ...] = ()
    """The mount points below `source` when it was added."""
    grants: dict[str, bool] = {}
    """Whether each audience may write. An audience is `VO`, `group:GROUP@VO` or `USER@VO`."""
    shared: str = ""
    always: bool = False
    automount: bool = False

    @property
    def places(self) -> tuple[str, ...]:
        """Where a job sees the folder. Scripts name the link, whereas a working directory has no links."""
        return tuple(dict.fromkeys((self.path, self.source)))


class Choice(NamedTuple):
    """A folder that a job gets. Unless it `is_needed`, the job also starts without it."""

    folder: Folder
    writable: bool
    is_needed: bool


class Shown(msgspec.Struct, frozen=True):
    """The data that a job has at a path. `owner` is the attested owner of `node`."""

    path: str
    writable: bool
    node: str
    shared: str = ""
    owner: str = ""

    @property
    def identity(self) -> str:
        """The entry of `folder_ids` that nodes with this data have."""
        return identity(self.path, self.node, self.shared, self.owner)


def check_audience(text: str) -> str:
    """Return the audience that a value of `--to` names. Raises UsageError."""
    who, at, vo = text.removeprefix("user:").rpartition("@")
    if not at:
        return check_vo(text)
    check_user(who.removeprefix("group:"))
    return f"{who}@{check_vo(vo)}"


def vo_of(audience: str) -> str:
    """Return the VO of an audience."""
    return audience.rpartition("@")[2]


def choose(folders: Iterable[Folder], spec: JobSpec, groups: Iterable[str]) -> list[Choice]:
    """Return the folders of a job whose user is in these groups.

    `--files` promises that a job and its children reach no other data, so such a job only reads the folders that are always shown.
    """
    audiences = {spec.vo, f"{spec.user}@{spec.vo}", *(f"group:{group}@{spec.vo}" for group in groups)}
    needed = [*spec.folders, *paths_used(spec.cwd, command_of(spec).argv, {} if spec.image else spec.env)]
    searched = [entry for name in SEARCH_PATHS for entry in spec.env.get(name, "").split(":")]
    chosen = []
    for folder in folders:
        rights = [folder.grants[audience] for audience in audiences & folder.grants.keys()]
        is_needed, is_searched = (any(is_in(path, folder.places) for path in paths) for paths in (needed, searched))
        if rights and (folder.always or (spec.volumes is None and (is_needed or is_searched))):
            chosen.append(Choice(folder, any(rights) and spec.volumes is None, is_needed))
    return chosen


def keep_notices(shown: Sequence[Shown]) -> list[str]:
    """Return the warnings for a job with `--keep` that starts with these folders."""
    lines = []
    if written := ", ".join(one.path for one in shown if one.writable):
        lines.append(f"a restore will not roll back the job's writes in {written}")
    if local := ", ".join(one.path for one in shown if not one.shared):
        lines.append(
            f"the job can be restored only on node {shown[0].node}, whose owner has not declared {local} --shared; "
            "a folder counts even if it is only in a search path such as PATH"
        )
    return lines


def misfit(saved: Iterable[Shown], here: Sequence[Shown]) -> str:
    """Say why a saved job would not find the same data on this node; "" if it would."""
    for old in saved:
        new = next((one for one in here if one.path == old.path), None)
        if new is None:
            return f"it does not show {old.path} to the job"
        if new.node != old.node and not old.shared:
            return f"the job uses {old.path} of node {old.node}, whose owner has not declared that folder --shared"
        if new.node != old.node and (new.shared, new.owner) != (old.shared, old.owner):
            return f"its {old.path} is not the same data as on node {old.node}: the --shared name or the owner differs"
        if old.writable and not new.writable:
            return f"it shows {old.path} read-only"
    return ""
