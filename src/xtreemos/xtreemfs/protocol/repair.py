"""Messages about the repair of replicas: from an MRC to the target OSD, and from that OSD to a source OSD. Wire shapes only."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.protocol.messages import Message, Rights, Who

COPIER: Final = "repair"
"""The client in capabilities that object servers show each other; no session has such a name."""
NAMED_MAX: Final = 1000
HASH_BYTES: Final = 16
PIECE_BYTES: Final = 1 << 20
"""Of one `osd.hashes`."""
STEP_BYTES: Final = 64 << 20
"""Of one `osd.pull`."""


class OsdHashes(Message, frozen=True, array_like=True):
    """`osd.hashes` -> `Hashes`: what a range of a column has, at most PIECE_BYTES from a whole block on. With `"tail": true` beside it the bytes come, too.

    CRC-32 does not prove that two blocks are equal: of 60 million that were changed one in 70 times one would be taken for its older self.
    """

    rights: Rights
    column: int
    at: int
    length: int
    snapshot: int = 0
    """As the column was then. Only for a COPIER: a user who may read a file may not see all that it was."""
    number: int = 0
    """Of the round that this is a part of, which begins at 0. Only what was changed since the round `since` began is told of."""
    since: int = 0
    standing: bool = False
    """Refuse with ESTALE if `snapshot` was removed: the blocks that only it needed may be gone."""


class Hashes(Message, frozen=True, array_like=True):
    """`length` of the column; `past`: for which snapshots it keeps old bytes; `at`: where data goes on, all before is hole; a hash for each block there."""

    length: int
    past: tuple[int, ...]
    at: int
    hashes: bytes
    same: bool = False
    """What lies before `at` is no hole but has not changed."""
    holes: int = 0
    """Bit n is set if block n from `at` on is a hole."""
    epoch: int = 0
    """The largest epoch of any writer of the column, after the bytes were read."""


class OsdPull(Message, frozen=True, array_like=True):
    """`osd.pull` (MRC) -> `Pulled`: make a column like that on another OSD, from byte `at` on, STEP_BYTES at most.

    What is equal already is not sent. A client that shows rights of an older layout than `version`, or writes with a smaller epoch, is refused here from now on:
    so a call that was given up changes nothing any more when the next one has begun.

    If the other column keeps old bytes, and `keep` is 0, nothing is done, and `Pulled.at` is 0. Then the column is made as it was at each `Pulled.past` in turn, and
    last as it is: each time what is changed is kept for the one before (`keep`). So this OSD has the same past.
    """

    source: str
    rights: Rights
    """To read there, for the node of the OSD that is asked."""
    ino: int
    column: int
    version: int
    epoch: int
    at: int = 0
    make: bool = True
    """Also a column without bytes: the file has some, and a column that is not there would seem to be lost."""
    snapshot: int = 0
    """Make it as it was then; 0: as it is."""
    keep: int = 0
    since: int = 0
    """It was made like the other in the round with this epoch: look only at what has changed since."""
    others: tuple[str, ...] = ()
    """Further OSDs with the same column, which are asked for the blocks that `source` cannot read."""
    revive: bool = False
    """The file is a removed one that a snapshot has. It is taken even if an earlier replica was deleted here, and recorded as by `osd.unlinked`."""
    length_max: int = 0
    """A source that says that its column is longer is not believed; 0: there is no limit."""
    needed: int = 0
    """Nobody reads beyond this byte, a multiple of PIECE_BYTES, so a longer column is copied only so far; 0: all of it is needed."""


class Pulled(Message, frozen=True, array_like=True):
    """`at`: where to go on; -1: the column is like the other, and synced. `past`: see `Hashes`, of the other. `sent`: bytes that had to be."""

    at: int
    past: tuple[int, ...]
    sent: int


class OsdHeal(Message, frozen=True, array_like=True):
    """`osd.heal` (MRC) -> `Healed`: check a step of a current replica's column, and replace damaged blocks by those of `sources`.

    The first step has `layer`, `at` and `bad` 0; each further one has the values of the last answer. A column that is gone is rebuilt.
    """

    sources: tuple[tuple[str, int], ...]
    """Rows (OSD, `Replica.past` of its replica)."""
    rights: Rights
    """To read at the sources, for the node of the OSD that is asked."""
    ino: int
    column: int
    version: int
    epoch: int
    """Larger than that of every writer so far. 0: the file is being written, and only blocks that fit the stored checksums are taken."""
    snapshots: tuple[int, ...] = ()
    """The numbers of the snapshots that this replica has."""
    layer: int = 0
    """0: the live column; otherwise the old blocks that were kept under this snapshot number."""
    at: int = 0
    bad: int = 0
    outdated: tuple[str, ...] = ()
    """OSDs with replicas that were struck out. They are asked last, and only blocks that fit the stored checksums are taken from them."""
    outdated_rights: Rights | None = None
    """To read there: an unfinished copy may have left the next layout version."""
    needed: int = 0
    """As in `OsdPull`, of `layer`: later bytes are not checked, and other replicas may lack them."""


class Suspect(Message, frozen=True, array_like=True):
    """`mrc.suspect` -> None: from a client that has an encrypted file open, and got a block that does not decrypt.

    The metadata server reads the PIECE_BYTES of the stored form that hold byte `at` from the replica on `osd`, and believes only those.
    """

    ino: int
    osd: str
    at: Annotated[int, msgspec.Meta(ge=0)]


class OsdCondemn(Message, frozen=True, array_like=True):
    """`osd.condemn` (MRC) -> None: treat checksum blocks of a column as damaged, although they fit their checksums.

    Nothing is done if the column has had a writer with an epoch above `epoch`, or if its checksums count for nothing just now.
    """

    ino: int
    column: int
    epoch: int
    blocks: Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=PIECE_BYTES // SUM_BYTES)]


class Healed(Message, frozen=True, array_like=True):
    """Where to go on (`layer` -1: nowhere), how many blocks remain damaged so far and why, and how many bytes were fetched."""

    layer: int
    at: int
    bad: int
    sent: int
    reason: str = ""
    unchecked: bool = False
    """The column's checksums count for nothing just now: it is recovered after a crash, or mapped by a program."""


class OsdEmpty(Message, frozen=True, array_like=True):
    """`osd.empty` (MRC) -> for each file 0 or an errno: columns of copies that are current no more give their room back. A client that reads one by a layout older than its file's version here is told to ask again."""

    files: Annotated[tuple[tuple[int, int, int], ...], msgspec.Meta(max_length=1024)]
    """Rows (inode, width, version of the layout)."""
    epoch: int = 0
    """A file with a later epoch is refused with ESTALE, so a replaced MRC cannot remove its successor's replica. Releases before 0.5 send none."""


class OsdDrain(Message, frozen=True, array_like=True):
    """`osd.drain` (root of the node, a node with an MRC, or an administrator) -> None: from now on its files move to others, also after a restart; or (`on` false) they stay."""

    on: bool


class Repairs(Message, frozen=True, array_like=True):
    """`mrc.repairs` -> `Lacking`: how many files of this MRC have fewer copies than they should. Everybody may know that."""


class OnlyAt(Message, frozen=True, array_like=True):
    """`mrc.onlyat` (administrators) -> `Only`: which files with a replica on `osd` or `others` have no readable one elsewhere. `mrc.ownonlyat` (members) counts those in the caller's own volumes, without names."""

    who: Who
    osd: str
    others: tuple[str, ...] = ()


class Only(Message, frozen=True, array_like=True):
    """How many files, their bytes, and the paths of the first NAMED_MAX: VOLUME/FOLDER/NAME."""

    files: int
    bytes: int
    names: tuple[str, ...] = ()
    other_count: int = 0
    """The length of `OnlyAt.others`, which a server of release 0.5 or older ignores."""


class Lacking(Message, frozen=True, array_like=True):
    """`one_left`: files of which one copy can be read, and that should have more; `lacking`: all that have too few, these too. `copied`: since the server's start.

    `stuck`: of all those, how many wait for an object server with room. `left_s`: seconds that the others take, about; -1: not known yet.
    """

    one_left: int = 0
    lacking: int = 0
    stuck: int = 0
    copied: int = 0
    left_s: int = -1
    leaving: tuple[tuple[str, int], ...] = ()
    """Rows (OSD that is being emptied, how many files still have data there); none of what was not counted yet."""
    moving: int = 0
    """Copies that are about to move to emptier object servers."""
    alone: int = 0
    """Files of which one copy can be read, and that get no other yet: its object server is silent, but may come back."""
    failing: int = 0
    """Those of `lacking` whose repair has failed again and again; `mrc.health` has the reasons."""


def together(found: Iterable[Lacking]) -> Lacking:
    """Return what several metadata servers say as one answer: they copy beside one another."""
    rows = [*found]
    leaving = [dict(row.leaving) for row in rows]
    known = {osd for table in leaving for osd in table if all(osd in other for other in leaving)}
    return Lacking(
        one_left=sum(row.one_left for row in rows),
        lacking=sum(row.lacking for row in rows),
        stuck=sum(row.stuck for row in rows),
        copied=sum(row.copied for row in rows),
        left_s=-1 if any(row.left_s < 0 for row in rows) else max((row.left_s for row in rows), default=0),
        leaving=tuple((osd, sum(table[osd] for table in leaving)) for osd in sorted(known)),
        moving=sum(row.moving for row in rows),
        alone=sum(row.alone for row in rows),
        failing=sum(row.failing for row in rows),
    )
