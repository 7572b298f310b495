"""The token of a cluster, and the owner's files that its machines share. No I/O.

The files travel through the VO's registry, sealed with a key that only the token carries: the VO can neither read nor change an
owner's rules.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from xtreemos.errors import UsageError
from xtreemos.vo.errors import BadCredential, BadToken
from xtreemos.vo.model import SEALED_BYTES_MAX, PublicNode

OWNERS: Final = "cluster-owners"
SHARED: Final = ("policy.cedar", "balance", OWNERS)
KEY_BYTES: Final = 16
NONCE_BYTES: Final = 12
_TOKEN: Final = re.compile(r"xosc1\.([0-9a-f]{32})[0-9a-f]{32}")

Files = Mapping[str, bytes]
"""The contents of those SHARED files that exist."""


class State(msgspec.Struct, frozen=True, kw_only=True):
    """The file `cluster.json`. `files` are those of `version`; version 0 stands for the machine's own files when it joined."""

    cluster: str
    vo: str
    key: bytes
    version: int
    files: dict[str, bytes]
    private_network: bool = False
    """This machine's choice of vxlan."""
    private_peers: tuple[str, ...] = ()
    """The last result of `private_peers`, for a daemon that has not read the registry yet."""


def private_peers(state: State, own: str, nodes: Mapping[str, PublicNode]) -> tuple[str, ...]:
    """Return the IPv4 addresses with which the machine `own` may exchange vxlan: those of its cluster's other machines."""
    members = {name: one.addresses[:1] for name, one in nodes.items() if one.attested.cluster == state.cluster}
    if not state.private_network or members.pop(own, None) is None:
        return ()
    return tuple(sorted(address for first in members.values() for address in first if ip_address(address).version == 4))


def make_token(key: bytes, salt: bytes) -> str:
    """Return a token; `salt` has KEY_BYTES random bytes."""
    return f"xosc1.{key.hex()}{salt.hex()}"


def open_token(token: str) -> tuple[bytes, bytes]:
    """Return the cluster's key, and the secret that the CDA is shown. Raises BadToken."""
    if (found := _TOKEN.fullmatch(token.strip())) is None:
        raise BadToken("this is no token of a cluster", "run `xos cluster invite` on one of the cluster's machines")
    return bytes.fromhex(found[1]), hashlib.sha256(found[0].encode()).digest()


def _context(state: State, version: int) -> bytes:
    return f"xos-cluster-v1|{state.vo}|{state.cluster}|{version}".encode()


def seal(state: State, nonce: bytes) -> bytes:
    """Return the files of `state` for the registry. Raises UsageError if they are too large."""
    sealed = nonce + AESGCM(state.key).encrypt(nonce, msgspec.msgpack.encode(state.files), _context(state, state.version))
    if len(sealed) > SEALED_BYTES_MAX:
        raise UsageError(f"a cluster shares at most {SEALED_BYTES_MAX >> 10} KiB of settings", "shorten policy.cedar")
    return sealed


def updated(state: State, version: int, sealed: bytes) -> State:
    """Return the state with the registry's files, unless those are not newer. Raises BadCredential if they are forged."""
    if version <= state.version:
        return state
    try:
        plain = AESGCM(state.key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], _context(state, version))
        files = msgspec.msgpack.decode(plain, type=dict[str, bytes])
    except (InvalidTag, ValueError, msgspec.MsgspecError) as error:
        raise BadCredential("the cluster's settings are not sealed with its key", hint="this machine keeps its own") from error
    return msgspec.structs.replace(state, version=version, files={name: files[name] for name in SHARED if name in files})


def writes(old: State, new: State, local: Files) -> dict[str, bytes | None]:
    """Return which files to write, in order; None deletes one. A local text that was never shared is kept as NAME.replaced."""
    found: dict[str, bytes | None] = {}
    for name in SHARED:
        if new.files.get(name) not in (old.files.get(name), local.get(name)):
            if name in local and (not old.version or local[name] != old.files.get(name)):
                found[f"{name}.replaced"] = local[name]
            found[name] = new.files.get(name)
    return found
