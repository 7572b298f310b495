"""The Unix accounts and groups of a VO's members on this node. Ids come from the store; the userdb process serves names to NSS.

No file lists users: xosd writes a snapshot for userdb whenever membership changes, and userdb answers from memory.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from xtreemos.foundation.identity.accounts import Account, Accounts, NameTaken, Team, write_snapshot
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.userdb import load_snapshot, local_names
from xtreemos.foundation.userdb_calls import shared_names, spellings
from xtreemos.foundation.util.atomic_files import lacks_space

if TYPE_CHECKING:
    from xtreemos.node.vo.runtime import VoRuntime
    from xtreemos.vo.model import PublicUser

log = logging.getLogger(__name__)

Members = tuple[tuple[Account, ...], tuple[Team, ...]]


class Guests:
    """Keeps the snapshot in step with the VOs."""

    def __init__(self, paths: NodePaths, accounts: Accounts) -> None:
        self._paths = paths
        self._accounts = accounts
        self._members = _last_written(paths.snapshot)
        self._written: dict[str, Members] | None = None
        self._shared = _shared(self._members)
        self._groups: dict[str, dict[str, tuple[str, ...]]] = {}
        """VO -> user -> groups, as the snapshot has them."""
        self.is_incomplete = False
        """A full disk has kept the latest `update` from entering something. The caller repeats it."""

    def add_vo(self, vo: str) -> None:
        """Make the folder that sandboxes of this VO see as their userdb."""
        (self._paths.userdb / vo).mkdir(parents=True, exist_ok=True)

    def update(self, vos: Mapping[str, VoRuntime | None]) -> None:
        """Enter new members and groups, and write the snapshot if anything changed.

        A VO that this daemon has not heard of yet, or cannot serve (None), keeps its accounts: programs of its members may be running.
        """
        self.is_incomplete = False
        self._members = {
            vo: self._members_of(vo, runtime.users) if runtime and runtime.synced.is_set() else self._members.get(vo, ((), ()))
            for vo, runtime in sorted(vos.items())
        }
        if self._members != self._written:
            with self._unless_full():
                _write(self._paths, self._members)
                self._shared = _shared(self._members)
                self._written = self._members
        self._groups = {
            vo: {name: user.groups for name, user in runtime.users.items()}
            for vo, runtime in vos.items()
            if runtime and runtime.synced.is_set()
        }

    @contextlib.contextmanager
    def _unless_full(self) -> Iterator[None]:
        """Skip a step on a full disk. A new member without a number must not delay the removal of another one."""
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            if not lacks_space(error):
                raise
            self.is_incomplete = True

    def is_current(self, vo: str, user: str, record: PublicUser | None) -> bool:
        """Tell whether the snapshot agrees with a user's record (None: no member), so that `update` would change nothing for that user."""
        return vo in self._groups and self._groups[vo].get(user) == (record.groups if record else None)

    def _members_of(self, vo: str, users: Mapping[str, PublicUser]) -> Members:
        # Only accounts that this daemon has read from the table are reused: an earlier daemon's snapshot may be of another table.
        known = {account.user: account for account in self._members.get(vo, ((), ()))[0]} if vo in self._groups else {}
        with self._unless_full():
            self._accounts.enter_all(sorted(users.keys() - known.keys()), vo)
        accounts = []
        for user in sorted(users):
            try:
                if (mapping := self._accounts.mapping(user, vo)) is not None:
                    known[user] = Account(user, vo, self._accounts.uid_for(user, vo), mapping.accepted)
                with self._unless_full():
                    accounts.append(known.get(user) or Account(user, vo, self._accounts.uid_for(user, vo)))
            except NameTaken as error:
                log.warning("%s@%s has no account here: %s", user, vo, error)
        return tuple(accounts), tuple(self._teams(vo, users))

    def _teams(self, vo: str, users: Mapping[str, PublicUser]) -> list[Team]:
        members: dict[str, list[str]] = {
            group: [] for group in self._accounts.teams(vo)
        }  # files of a group that is empty keep its name
        for user, record in sorted(users.items()):
            for group in record.groups:
                members.setdefault(group, []).append(user)
        found = []
        for group in sorted(members):
            try:
                with self._unless_full():
                    found.append(Team(group, vo, self._accounts.gid_for(group, vo), tuple(members[group])))
            except NameTaken as error:
                log.warning("group %s of VO %s has no number here: %s", group, vo, error)
        return found

    def is_member(self, uid: int, joined: Container[str], vos: Mapping[str, VoRuntime]) -> bool:
        """Tell whether a uid is that of a member of a `joined` VO. Until a VO's records are read, its former members count."""
        account = self._accounts.by_uid(uid)
        if account is None or account.vo not in joined:
            return False
        runtime = vos.get(account.vo)
        return runtime is None or not runtime.synced.is_set() or account.user in runtime.users

    def gids(self, user: str, vo: str) -> tuple[int, ...]:
        """Return the numbers of a user's groups, beside their own: what their programs are in from the start on."""
        _accounts, teams = self._members.get(vo, ((), ()))
        return tuple(team.gid for team in teams if user in team.members)

    def shown(self, user: str, vo: str) -> str:
        """Return what a member is called on this machine in jobs: what `id -un` says there."""
        return next(iter(spellings(user, vo, self._shared, local_names())), user)


def drop_from_snapshot(paths: NodePaths, vo: str) -> None:
    """Remove a VO's names from the snapshot while xosd does not run. A daemon that serves no VO never rewrites the snapshot."""
    members = _last_written(paths.snapshot)
    if members.pop(vo, None) is not None:
        _write(paths, members)


def _write(paths: NodePaths, members: Mapping[str, Members]) -> None:
    accounts = [account for accounts, _teams in members.values() for account in accounts]
    teams = [team for _accounts, teams in members.values() for team in teams]
    write_snapshot(paths.snapshot, accounts, teams, shell=str(paths.ssh_front))


def _shared(members: Mapping[str, Members]) -> frozenset[str]:
    """Return the names that members or groups of several VOs have."""
    everybody = [(one.user, one.vo) for accounts, _teams in members.values() for one in accounts]
    return shared_names(everybody + [(team.name, team.vo) for _accounts, teams in members.values() for team in teams])


def _last_written(snapshot: Path) -> dict[str, Members]:
    """Return the members of each VO as an earlier daemon wrote them since the machine was switched on."""
    try:
        users, groups = load_snapshot(str(snapshot))
    except FileNotFoundError:
        return {}
    except (ValueError, KeyError, TypeError) as error:
        log.warning("the list of members in %s cannot be read and is written anew: %s", snapshot, error)
        return {}
    accounts = [Account(row["user"], row["vo"], row["uid"], "gid" in row) for row in users]
    teams = [Team(row["group"], row["vo"], row["gid"], tuple(row["members"])) for row in groups]
    return {
        vo: (tuple(one for one in accounts if one.vo == vo), tuple(team for team in teams if team.vo == vo))
        for vo in {one.vo for one in accounts}
    }
