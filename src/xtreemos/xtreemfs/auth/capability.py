"""Capabilities and session tokens: what an MRC signs so that an OSD can decide by itself, without asking anybody.

A capability says what one client may do with the bytes of one file; a session token says that the MRC has heard of that client lately.
Both are needed: the token is renewed every few seconds and its lapse voids all capabilities of the client at once, so that these can
live for hours. Form of a record: 64 bytes of Ed25519 signature, then the MessagePack array; what is signed is a text of its own per
kind before the array, so that one can never pass for the other. The key is named by the record's `mrc` and comes from the directory.

Verifying costs about 80 us, so `Verifier` remembers records by their bytes. Times are judged anew at every use. Pure: the clock's
reading and the keys come in. Libsodium (PyNaCl) verifies twice as fast as OpenSSL here.
"""

from __future__ import annotations

import errno
from collections import OrderedDict
from collections.abc import Callable, Sequence
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, TypeVar

import msgspec
from nacl.exceptions import BadSignatureError
from nacl.exceptions import ValueError as NaclValueError
from nacl.signing import SigningKey, VerifyKey

from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.errors import CapabilityRefused, FsError, SessionEnded, SignerUnknown
from xtreemos.xtreemfs.model import SIGNATURE_BYTES, BlockCapability, Capability, SessionToken

CAPABILITY_DOMAIN = b"xos-capability-v1|"
BLOCK_DOMAIN = b"xos-capability-block-v1|"
SESSION_DOMAIN = b"xos-client-session-v1|"
SEAL_BYTES = 16
RECORD_BYTES_MAX = 2048
VERIFIED_MAX = 16384
"""Records remembered by one verifier, about 700 bytes each."""

Keys = Callable[[str], Sequence[bytes]]
"""MRC's node name -> its raw public keys, the newest first; empty if the directory has no such MRC (yet)."""

Signed = TypeVar("Signed", Capability, BlockCapability, SessionToken)


class Fence(msgspec.Struct, frozen=True, array_like=True):
    """What an OSD remembers of one inode: no writes below `epoch`, nothing at all below `layout_version`."""

    epoch: int = 0
    layout_version: int = 0


class FileFence(Fence, frozen=True, array_like=True):
    """A fence with the epoch at which its file was deleted while a snapshot kept the columns. Releases up to 0.5 read it as a `Fence`."""

    unlinked_epoch: int = 0


class Signer:
    """An MRC's key. Make it from 32 random bytes that only this MRC knows."""

    def __init__(self, seed: bytes) -> None:
        self._key = SigningKey(seed)
        self._seal_key = blake2b(seed, person=b"xos-mrc-seal").digest()
        self.public: bytes = self._key.verify_key.encode()
        """Raw public key, for `MrcRecord.keys`."""

    def capability(self, value: Capability, *, keeps: bool = True) -> bytes:
        """Return the signed record of a capability. Unless its OSDs keep bytes for snapshots (`keeps`), one that names a snapshot cannot be read by them."""
        return self._sign(CAPABILITY_DOMAIN, _fields(value) if keeps else msgspec.structs.astuple(value))

    def block(self, value: BlockCapability) -> bytes:
        """Return the signed record of a capability for many files."""
        return self._sign(BLOCK_DOMAIN, (_fields(value.first), value.count))

    def session(self, value: SessionToken) -> bytes:
        """Return the signed record of a session token."""
        return self._sign(SESSION_DOMAIN, value)

    def seal(self, text: bytes, about: str) -> bytes:
        """Return what only this MRC can make, and `unseal`: what it wants to be shown again. `about`: what both sides know; without NUL."""
        return blake2b(about.encode() + b"\0" + text, key=self._seal_key, digest_size=SEAL_BYTES).digest() + text

    def unseal(self, sealed: bytes, about: str) -> bytes | None:
        """Return what was sealed; None: not by this MRC, about something else, or it was changed."""
        text = sealed[SEAL_BYTES:]
        return text if compare_digest(self.seal(text, about), sealed) else None

    def _sign(self, domain: bytes, value: SessionToken | tuple[Any, ...]) -> bytes:
        body = msgspec.msgpack.encode(value)
        return self._key.sign(domain + body).signature + body


def _fields(value: Capability) -> tuple[Any, ...]:
    """Return a capability as it is sent: without what is empty, for older versions refuse what they do not know.

    So the number of a snapshot travels as the last of `since`, below 0: clients look at capabilities, too, and older ones pass this on.
    """
    *fields, since, snapshot = msgspec.structs.astuple(value)
    since = (*since, -snapshot) if snapshot else since
    return (*fields, since) if since else tuple(fields)


def _read(value: Capability) -> Capability:
    """Inverse of `_fields`."""
    if not value.since or value.since[-1] >= 0:
        return value
    return msgspec.structs.replace(value, since=value.since[:-1], snapshot=-value.since[-1])


class Verifier:
    """Tells whether records were signed by an MRC of one VO; remembers those that were, by their bytes.

    Call `forget` when the directory's keys change: a key that was withdrawn must not live on in what was verified with it.
    """

    def __init__(self, vo: str, keys: Keys) -> None:
        self._vo = vo
        self._keys = keys
        self._capabilities: OrderedDict[bytes, Capability] = OrderedDict()
        self._blocks: OrderedDict[bytes, BlockCapability] = OrderedDict()
        self._sessions: OrderedDict[bytes, SessionToken] = OrderedDict()

    def forget(self) -> None:
        """Verify everything anew from now on."""
        self._capabilities.clear()
        self._blocks.clear()
        self._sessions.clear()

    def capability(self, record: bytes) -> Capability:
        """Return the capability in a record.

        Raises:
            CapabilityRefused: it is forged, changed, of another VO, or of an MRC that the directory does not know. Definite.
        """
        found = self._capabilities.get(record)
        if found is None:
            found = _read(self._open(record, CAPABILITY_DOMAIN, Capability))
            _keep(self._capabilities, record, found)
        return found

    def numbered(self, record: bytes, ino: int) -> Capability:
        """Return the capability for one file out of a record for many. Raises as `capability` does, also for a file that is none of them."""
        found = self._blocks.get(record)
        if found is None:
            found = self._open(record, BLOCK_DOMAIN, BlockCapability)
            _keep(self._blocks, record, found)
        if not found.first.ino <= ino < found.first.ino + found.count:
            raise CapabilityRefused("the capability is for other files")
        return msgspec.structs.replace(found.first, ino=ino)

    def session(self, record: bytes) -> SessionToken:
        """Return the session token in a record. Raises as `capability` does."""
        found = self._sessions.get(record)
        if found is None:
            found = self._open(record, SESSION_DOMAIN, SessionToken)
            _keep(self._sessions, record, found)
        return found

    def _open(self, record: bytes, domain: bytes, kind: type[Signed]) -> Signed:
        what = "session token" if kind is SessionToken else "capability"
        if not SIGNATURE_BYTES < len(record) <= RECORD_BYTES_MAX:
            raise CapabilityRefused(f"the {what} has {len(record)} bytes")
        signature, body = record[:SIGNATURE_BYTES], record[SIGNATURE_BYTES:]
        try:
            value = msgspec.msgpack.decode(body, type=kind)
        except (msgspec.MsgspecError, ValueError) as error:
            raise CapabilityRefused(f"the {what} cannot be read") from error
        if value.vo != self._vo:
            raise CapabilityRefused(f"the {what} is of VO {value.vo[:64]}, not {self._vo}")
        keys = self._keys(value.mrc)
        if not keys:
            raise SignerUnknown(f"the {what} is signed by {value.mrc[:64]}, which is no known MRC of this VO", "try again soon")
        if not any(_signed_by(key, signature, domain + body) for key in keys):
            raise CapabilityRefused(f"the {what} was not signed by the MRC on {value.mrc}, or was changed afterwards")
        return value


def _keep(cache: OrderedDict[bytes, Signed], record: bytes, value: Signed) -> None:
    cache[record] = value
    while len(cache) > VERIFIED_MAX:  # the oldest first; one still in use costs a verification
        cache.popitem(last=False)


def _signed_by(key: bytes, signature: bytes, text: bytes) -> bool:
    try:
        VerifyKey(key).verify(text, signature)
    except (BadSignatureError, NaclValueError):
        return False
    return True


def check_rights(capability: Capability, session: SessionToken, *, node: str | None, now_s: float, write: bool) -> None:
    """Judge two verified records against who shows them, when, and for what.

    Both last SKEW_S longer than they say, for the MRC's clock may be behind. Nobody's bytes depend on their end: honest clients stop before it
    by a clock of their own, and a file's next writer has a larger epoch.

    Args:
        capability: what was verified.
        session: likewise.
        node: the node that shows them, as TLS proved; None where there is nothing but one machine, so nothing to compare with.
        now_s: seconds since 1970 by the OSD's clock.
        write: whether bytes are to be changed.

    Raises:
        CapabilityRefused: another node's, another client's, expired (SessionEnded: the session), or it allows reading only. Definite.
    """
    if node is not None and (capability.node != node or session.node != node):
        other = capability.node if capability.node != node else session.node
        raise CapabilityRefused(f"the capability was given to node {other[:64] or '(none)'}, not to {node}")
    if (capability.client, capability.mrc) != (session.client, session.mrc):
        raise CapabilityRefused("the session token is another client's")
    late_s = now_s - session.expires_at_ms / 1000
    if late_s >= SKEW_S:
        why = f"the client's session ended {late_s:.0f} s ago, says the MRC on {session.mrc[:64]}"
        raise SessionEnded(why, "if this persists, check that the nodes' clocks agree")
    if now_s >= capability.expires_at + SKEW_S:
        raise CapabilityRefused("the capability has expired", "ask the MRC for a new one")
    if write and capability.mode != "w":
        raise CapabilityRefused("the capability is for reading only")


def is_lost(capability: Capability, column: int, since: int) -> bool:
    """Tell whether a column that an OSD does not have is lost, and no hole: it may have had bytes before the OSD's store was made (`since`)."""
    return column < len(capability.since) and is_before(capability.since[column], since)


def is_before(there_s: int, made_s: int) -> bool:
    """Tell whether bytes that may be there since `there_s` (by the MRC's clock) may be older than a store that was made at `made_s` (by the OSD's).

    Less than SKEW_S says nothing: the clocks may differ by that.
    """
    return there_s + SKEW_S < made_s


def check_fence(capability: Capability, fence: Fence, *, write: bool) -> None:
    """Judge a capability against what the OSD remembers of the file.

    Raises:
        FsError(ESTALE): the file was given to a newer writer, or its layout has changed. Definite.
    """
    if capability.layout_version < fence.layout_version:
        raise FsError(
            errno.ESTALE,
            f"layout {capability.layout_version} of the file was replaced by {fence.layout_version}",
            "ask the MRC again",
        )
    if write and capability.epoch < fence.epoch:
        raise FsError(
            errno.ESTALE,
            f"epoch {capability.epoch} of the file was ended by {fence.epoch}: another client writes it",
            "ask the MRC again",
        )
