"""Shares files with members and groups through POSIX access control lists, as `setfacl` does. Source: acl(5)."""

from __future__ import annotations

import errno
import functools
import grp
import itertools
import operator
import os
import pwd
import stat
from typing import Final, NamedTuple

from xtreemos.console.files.places import Place
from xtreemos.console.files.reading import details_of, user_name
from xtreemos.console.files.uploads import PART_START
from xtreemos.errors import NotFound, PermissionRefused, UsageError, XosError
from xtreemos.names import unix_name
from xtreemos.xtreemfs.copying.entry import Folder, closing
from xtreemos.xtreemfs.fuse import acl

ENTRIES_MAX: Final = 10_000
LEVELS: Final = {"none": 0, "read": os.R_OK, "write": os.R_OK | os.W_OK}
_MASKED: Final = (acl.USER, acl.GROUP_OBJ, acl.GROUP)


class Party(NamedTuple):
    """A member or a group, as a list names it."""

    tag: int
    ident: int


class Grant(NamedTuple):
    """A row of a list, for people. `key` names its party for `party_of`; "" for rows that the mode has."""

    name: str
    access: str
    key: str


def party_of(name: str, vo: str) -> Party:
    """Return the member or group of that name, or the party of a `Grant.key`."""
    tag, _, number = name.partition(":")
    if tag in (str(acl.USER), str(acl.GROUP)) and number.isdecimal() and len(number) <= 10 and int(number) < acl.NO_ID:
        return Party(int(tag), int(number))
    full = unix_name(name.removesuffix(f"@{vo}").removesuffix(f".{vo}"), vo)
    try:
        try:
            return Party(acl.USER, pwd.getpwnam(full).pw_uid)
        except KeyError:
            return Party(acl.GROUP, grp.getgrnam(full).gr_gid)
    except (KeyError, ValueError):
        raise NotFound(f'there is no member or group "{name[:64]}"', "the page People lists them") from None


def _list_of(handle: bytes, which: bytes) -> acl.Acl | None:
    try:
        return acl.rows(os.getxattr(handle, which))
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        return None


def _access_of(handle: bytes) -> acl.Acl:
    return _list_of(handle, acl.ACCESS) or acl.minimal(os.stat(handle).st_mode)


def _effective(rows: acl.Acl) -> dict[Party, int]:
    mask = next((bits for tag, bits, _ in rows if tag == acl.MASK), 7)
    return {Party(tag, ident): bits & mask if tag in _MASKED else bits for tag, bits, ident in rows if tag != acl.MASK}


def granting(rows: acl.Acl, party: Party, bits: int) -> acl.Acl:
    """Return a list in which a party has these permissions, or no row for 0. The new mask gives nobody else more."""
    wanted = {one: held for one, held in _effective(rows).items() if one != party} | ({party: bits} if bits else {})
    if any(one.ident != acl.NO_ID for one in wanted):
        wanted[Party(acl.MASK, acl.NO_ID)] = functools.reduce(operator.or_, (wanted[one] for one in wanted if one.tag in _MASKED))
    return acl.make((one.tag, held, one.ident) for one, held in wanted.items())


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def grants_of(place: Place) -> list[Grant]:
    """Return who has access besides the owner."""
    with place.entry().handle() as handle:
        status, rows, found = os.stat(handle), _effective(_access_of(handle)), []
    for (tag, ident), bits in rows.items():
        access = "may change" if bits & os.W_OK else "may read" if bits & os.R_OK else "may pass through" if bits else "no access"
        if tag == acl.GROUP or (tag == acl.USER and ident != status.st_uid):
            found.append(Grant(user_name(ident) if tag == acl.USER else f"Group {_group_name(ident)}", access, f"{tag}:{ident}"))
        elif bits and tag == acl.GROUP_OBJ and status.st_gid != status.st_uid:
            found.append(Grant(f"Group {_group_name(status.st_gid)}", access, ""))
        elif bits and tag == acl.OTHER and all(one.entry().look().st_mode & (stat.S_IXGRP | stat.S_IXOTH) for one in place.above):
            found.append(Grant("Everybody who can reach it", access, ""))
    return found


def _may(place: Place, party: Party, wanted: int) -> bool:
    with place.entry().handle() as handle:
        status, rows = os.stat(handle), _effective(_access_of(handle))
    if party == (acl.USER, status.st_uid):
        return True
    gids = os.getgrouplist(user_name(party.ident), party.ident) if party.tag == acl.USER else [party.ident]
    by_group = [bits for one, bits in rows.items() if {acl.GROUP: one.ident, acl.GROUP_OBJ: status.st_gid}.get(one.tag) in gids]
    return any(bits & wanted for bits in ([rows[party]] if party in rows else by_group or [status.st_mode]))


def _tree(top: Place) -> list[Place]:
    """Return the entries from the top down, and stop beyond ENTRIES_MAX."""
    found = [top]
    for place in found:
        entry = place.entry()
        if stat.S_ISDIR(entry.look().st_mode) and os.access((folder := Folder(place.path)).handle, os.R_OK | os.X_OK):
            with os.scandir(folder.handle) as names:
                found += [place / one.name for one in itertools.islice(names, ENTRIES_MAX) if not one.name.startswith(PART_START)]
        if len(found) > ENTRIES_MAX:
            break
    return found


def _grant(place: Place, party: Party, bits: int) -> bool:
    """Change one entry. Return False if it belongs to somebody else."""
    with place.entry().handle() as handle:
        status = os.stat(handle)
        if not (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
            return True
        if status.st_uid != os.geteuid():
            return False
        bits |= os.X_OK if bits and status.st_mode & stat.S_IXUSR else 0
        rows = _access_of(handle)
        if bits or party in _effective(rows):
            os.setxattr(handle, acl.ACCESS, acl.encode(granting(rows, party, bits)))
        if stat.S_ISDIR(status.st_mode) and ((default := _list_of(handle, acl.DEFAULT)) or bits):
            default = default or tuple(
                (one.tag, held, one.ident) for one, held in _effective(rows).items() if one.ident == acl.NO_ID
            )
            if bits & os.W_OK:  # the owner keeps access to what the guest creates
                default = granting(default, Party(acl.USER, status.st_uid), 7)
            os.setxattr(handle, acl.DEFAULT, acl.encode(granting(default, party, bits)))
    return True


def share(place: Place, party: Party, bits: int, *, opens_way: bool) -> list[str]:
    """Set a party's access to an entry and all below it. Return warnings.

    `opens_way`: the party may be let through the folders above, which also exposes their world-readable files.
    """
    if not details_of(place).may_share:
        raise PermissionRefused("you can share only your own files and folders")
    if bits and place.is_home:
        raise PermissionRefused("a whole home is not shared: it holds your keys and start-up files", "share a folder in it")
    closed = [folder for folder in place.above if bits and not _may(folder, party, os.X_OK)]
    for folder in closed:
        if folder.entry().look().st_uid != os.geteuid():
            raise PermissionRefused(f'nothing was shared: they cannot enter "{folder.title}"', "ask its owner")
        if not opens_way:
            raise XosError(
                f'nothing was shared: they cannot enter "{folder.title}"', "let them pass through, or use another volume"
            )
    tree = _tree(place)
    if bits and len(tree) > ENTRIES_MAX:  # a removal is never refused: the guest could have filled the folder
        raise UsageError(f"the folder has more than {ENTRIES_MAX:,} entries", "use setfacl -R in a terminal")
    with closing(place.entry().open(os.O_RDONLY)) as descriptor:
        foreign = sum(not _grant(one, party, bits) for one in tree)
        for folder in closed:
            with folder.entry().handle() as handle:
                rows = _access_of(handle)
                os.setxattr(handle, acl.ACCESS, acl.encode(granting(rows, party, _effective(rows).get(party, 0) | os.X_OK)))
        os.fsync(descriptor)
    warnings = [f"the permissions of other owners' items ({foreign:,}) were not changed"] if foreign else []
    if len(tree) > ENTRIES_MAX:
        warnings.append(f"only the first {len(tree):,} entries were changed; use setfacl -R for the rest")
    if not bits and _may(place, party, os.R_OK) and all(_may(folder, party, os.X_OK) for folder in place.above):
        warnings.append("they can still read it, as everybody or their group can; remove them from the folders above, or use chmod")
    return warnings
