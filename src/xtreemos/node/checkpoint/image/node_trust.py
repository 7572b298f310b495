"""The owner's setting of the machines from which this node accepts migrating jobs and checkpoints: `xos trust`.

The command writes its arguments to `node/trusts`. A name is unique only within one VO, and is free again when its machine is
removed. The daemon therefore binds each name to the machine that has it, by the VO's root and the machine's owner key, and stores
these bindings in `node/trusts.json`. The VO's core nodes report which machine has a name.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from xtreemos.errors import PermissionRefused, TryLater, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation import documents
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.paths import NodePaths, below
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import remove_with_spare, write_atomically
from xtreemos.names import check_node, check_vo
from xtreemos.vo.records import checkpoint_signers

if TYPE_CHECKING:
    from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

ALL: Final = "all"
DEFAULT: Final = (ALL,)
"""The wish of an owner who has never typed `xos trust`."""

_STAMP = re.compile(r"^# typed at (\d+\.\d+)$", re.MULTILINE)


class NotTrusted(PermissionRefused):
    """The owner of a machine takes no running programs from the machine that has saved this one. Nothing of it ran there."""

    code = "not-trusted"


class TrustSetting(msgspec.Struct, frozen=True):
    """The arguments of the owner's `xos trust`: ALL, `NODE` or `NODE@VO`.

    `stamp` distinguishes one `xos trust` from the next; it is empty in files of earlier versions.
    """

    words: tuple[str, ...]
    stamp: str = ""
    typed_at: float = 0.0
    is_default: bool = False


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A machine in one VO. `root` is the VO's fingerprint. `key` is the owner key; core nodes of earlier versions do not publish it."""

    name: str
    vo: str
    root: str
    key: str
    joined_at: int

    def is_named(self, word: str) -> bool:
        """Tell whether one of the owner's words can mean this machine."""
        return word in (self.name, f"{self.name}@{self.vo}")

    def is_same(self, other: Member) -> bool:
        """Tell whether both are one machine in one VO. Without keys, the time of joining tells it from a later one of its name."""
        same_machine = self.key == other.key if self.key and other.key else self.joined_at == other.joined_at
        return same_machine and (self.name, self.root) == (other.name, other.root)


class Bindings(msgspec.Struct, frozen=True):
    """The machines that each word of the wish with this `stamp` stands for."""

    stamp: str
    machines: dict[str, list[Member]]


# -- the owner's words ---------------------------------------------------------------------------------------------------


def _path(paths: NodePaths) -> Path:
    return below(paths.private, "trusts")


def _bindings_path(paths: NodePaths) -> Path:
    return paths.private / "trusts.json"


def check_word(word: str) -> str:
    """Return a word that is `NODE` or `NODE@VO`. Raises UsageError."""
    node, at, vo = word.partition("@")
    return f"{check_node(node)}@{check_vo(vo)}" if at else check_node(node)


def read_wish(paths: NodePaths) -> TrustSetting:
    """Return the owner's wish. A file that cannot be read allows nothing."""
    path = _path(paths)
    try:
        changed_at = path.stat().st_mtime
        data = documents.read(path, path.name)
        text, words = documents.script_of(data, path.name), sorted({word for _line, word in documents.words_of(data, path.name)})
    except FileNotFoundError:
        return TrustSetting(DEFAULT, is_default=True)
    except (OSError, UsageError):
        return TrustSetting(())
    stamp = _STAMP.search(text)
    return TrustSetting(tuple(words), stamp[1], float(stamp[1])) if stamp else TrustSetting(tuple(words), "", changed_at)


def set_trusted(paths: NodePaths, words: Iterable[str] | None) -> None:
    """Write the owner's words down, or with None return to the default. It counts at once, and all names are bound anew."""
    if words is None:
        remove_with_spare(_path(paths))
    else:
        write_atomically(_path(paths), "".join(f"{line}\n" for line in (f"# typed at {time.time():.6f}", *words)).encode())
    _bindings_path(paths).unlink(missing_ok=True)  # its stamp has made it void already, unless it is damaged


# -- names become machines -----------------------------------------------------------------------------------------------


def bind(
    wish: TrustSetting, bound: Mapping[str, list[Member]], members: Sequence[Member], *, own: str, complete: bool
) -> dict[str, list[Member]]:
    """Return the machines that each word stands for. Pure; a binding is never replaced.

    A word means the machines that the owner could see under that name when typing it. If there was none, it means the first one
    to appear, which can only be told when `members` is `complete`: when it has the machines of all VOs.
    """
    here_since = {one.root: one.joined_at for one in members if one.name == own}

    def visible_at(one: Member) -> int:
        return max(one.joined_at, here_since.get(one.root, 0))

    result = {}
    for word in wish.words:
        known = bound.get(word, [])
        found = sorted((one for one in members if one.is_named(word) and all(one.vo != old.vo for old in known)), key=visible_at)
        first = found[:1] if not known and (complete or "@" in word) else []
        result[word] = known + ([one for one in found if visible_at(one) <= wish.typed_at] or first)
    return result


def _names(words: Collection[str]) -> set[str]:
    """Return the names of the nodes that these words need."""
    return set() if ALL in words else {word.partition("@")[0] for word in words}


def _knows(runtime: VoRuntime, words: Collection[str]) -> bool:
    return runtime.synced.is_set() and all(map(runtime.knows, _names(words)))


def _members(vos: Mapping[str, VoRuntime], words: Collection[str]) -> list[Member]:
    """Return at least the machines that these words name, of the VOs that know about all of them."""
    return [
        Member(name=node.name, vo=vo, root=runtime.issued.trust.root_sha256.hex(), key=node.owner_key, joined_at=node.joined_at)
        for vo, runtime in vos.items()
        if _knows(runtime, words)
        for node in runtime.nodes.values()
    ]


class Trust:
    """Applies the owner's wish in the daemon of node `own`."""

    def __init__(self, paths: NodePaths, own: str, vos: Mapping[str, VoRuntime]) -> None:
        self._paths = paths
        self._own = own
        self._vos = vos
        self._file = _bindings_path(paths)
        self._trouble = ""

    def _bound(self, wish: TrustSetting) -> dict[str, list[Member]]:
        """Bind the names that can be bound by now. A binding counts only when it is on the disk."""
        if not wish.words or ALL in wish.words:
            return {}
        try:
            kept = formats.from_json(self._file, self._file.read_bytes(), Bindings) if self._file.exists() else None
            before = kept.machines if kept is not None and kept.stamp == wish.stamp else {}
            complete = all(_knows(runtime, wish.words) for runtime in self._vos.values())
            bound = bind(wish, before, _members(self._vos, wish.words), own=self._own, complete=complete)
            if bound != before:
                write_atomically(self._file, formats.to_json(Bindings(wish.stamp, bound)))
        except (OSError, msgspec.DecodeError, formats.NewerFormat) as error:
            if str(error) != self._trouble:
                log.warning("%s cannot be used, so no named machine is trusted: %s", self._file, error)
            self._trouble = str(error)
            return {}
        return bound

    def look(self) -> None:
        """Bind the names whose machines have appeared, before another machine can take such a name."""
        wish = read_wish(self._paths)
        for runtime in self._vos.values():
            runtime.keep(_names(wish.words))
        self._bound(wish)

    async def look_up(self, vo: str, words: Collection[str] = ()) -> None:
        """Fetch the records that a check needs: of the wish's machines, and of these. Raises NoConnection."""
        runtime, wish = self._vos.get(vo), read_wish(self._paths)
        if runtime is None or not (words or _names(wish.words)):
            return
        runtime.keep(_names(wish.words))
        unknown = [] if _knows(runtime, wish.words) else sorted(_names(wish.words))
        await runtime.look_up([*unknown, *(word.partition("@")[0] for word in words)])

    def accepted(self, vo: str) -> list[str]:
        """Return the names of the machines of a VO whose programs this one accepts now, or ALL."""
        wish = read_wish(self._paths)
        if ALL in wish.words:
            return [ALL]
        named = [one for machines in self._bound(wish).values() for one in machines if one.vo == vo]
        return (
            sorted({one.name for one in _members(self._vos, wish.words) if any(one.is_same(old) for old in named)}) if named else []
        )

    def rows(self) -> list[dict[str, str]]:
        """Return `{node, vo, state}` for each name of the wish. `state` is `member`, `gone`, or `awaited`: no machine has had the name yet."""
        wish = read_wish(self._paths)
        members, bound = _members(self._vos, wish.words), self._bound(wish)
        rows = []
        for word in wish.words:
            machines = bound.get(word, [])
            rows += [
                {"node": one.name, "vo": one.vo, "state": "member" if any(map(one.is_same, members)) else "gone"}
                for one in machines
            ]
            rows += [] if machines else [{"node": word, "vo": "", "state": "awaited"}]
        return rows

    def check_unambiguous(self, words: Collection[str]) -> None:
        """Raise UsageError if different machines in this node's VOs have one of these names."""
        members = _members(self._vos, words)
        for word in words:
            found = [one for one in members if one.is_named(word)]
            if len({one.key or one.vo for one in found}) > 1:
                choices = " or ".join(sorted(f"{one.name}@{one.vo}" for one in found))
                raise UsageError(f"more than one VO of this machine has a node {word}", f"write {choices}")

    def _check_named(self, vo: str, name: str) -> None:
        if not {ALL, name} & set(self.accepted(vo)):
            word = f"{name}@{vo}" if len(self._vos) > 1 else name
            raise NotTrusted(f"node {self._own} takes no running programs from node {name}", f"its owner can say: xos trust {word}")

    def _check_former(self, signer: Caller, period: checkpoint_signers.Period) -> None:
        wish, root = read_wish(self._paths), self._vos[signer.vo].issued.trust.root_sha256.hex()
        machine = Member(name=signer.name, vo=signer.vo, root=root, key=period.owner_key, joined_at=period.joined_at)
        if ALL not in wish.words and not any(machine.is_same(one) for named in self._bound(wish).values() for one in named):
            raise NotTrusted(
                f"node {self._own} takes no running programs from the former node {signer.name}", "see `xos trust --help`"
            )

    def is_typed(self) -> bool:
        """Tell whether the owner has named the accepted machines. Only those are believed without the user's consent, which earlier versions do not give."""
        return not read_wish(self._paths).is_default

    def check_sender(self, caller: Caller) -> None:
        """Raise NotTrusted unless this node accepts a job that moves here from `caller`, a node that its VO admits now."""
        if caller.name == self._own:
            raise NotTrusted(f"node {self._own} takes no running programs from another machine with its own name")
        self._check_named(caller.vo, caller.name)

    def check_signer(self, signer: Caller, certificate: bytes, issued_at: int) -> None:
        """Check the node that has signed a checkpoint with the key of `certificate`.

        The signer chooses the date of a label, and a revocation is forgotten when the certificate has expired. So the certificate
        must belong to a present membership, or to a former one that the VO still vouches for.

        Raises:
            BadImage: the key is void, on every node.
            NotTrusted: another node may accept the checkpoint.
        """
        runtime = self._vos[signer.vo]
        if runtime.synced.is_set() and not runtime.knows(signer.name):
            raise TryLater(f"node {self._own} has not looked up node {signer.name}", "try again")
        node = runtime.nodes.get(signer.name)
        is_member = node is not None and issued_at >= node.joined_at
        is_revoked = runtime.revoked.is_revoked("", signer.name, issued_at, "node")
        record = runtime.public.get(f"{checkpoint_signers.KIND}.{signer.name}") if is_revoked or not is_member else None
        if record and (period := checkpoint_signers.FormerNode.from_bytes(record).period_of(issued_at)):
            if not runtime.has_held(certificate):
                self._check_former(signer, period)
            return
        if is_revoked or (runtime.synced.is_set() and not is_member):
            raise BadImage(
                f"the checkpoint was saved by node {signer.name}, which has left VO {signer.vo} as compromised, or before release 0.4, "
                f"or as a transient node more than {checkpoint_signers.TRANSIENT_S // 86400} days ago"
            )
        if runtime.has_held(certificate):
            return
        if not is_member:
            raise NotTrusted(f"node {self._own} does not know the machines of VO {signer.vo} yet", "try again")
        self._check_named(signer.vo, signer.name)


def query(own: str) -> str:
    """Return the query for other nodes that take programs from this one."""
    return f"checkpoints and (trusts=={ALL} or trusts=='{own}') and node!='{own}'"
