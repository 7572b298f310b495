"""The authority keys of a grid and of a VO: their creation at the founding, their holders, and their files.

- The VO's *root* signs only issuing certificates and the VO document. It is returned apart (`RootKey`): keep it offline or sealed.
- `VoSecrets` are the issuing keys, one for each dialect (SSH, NATS, X.509). The core nodes hold them, since they run the CDA. A
  lost issuing key is replaced by a new document: the key is valid only until the root signs one without it.
- `GridSecrets` are the transport's keys: NATS operator and system account, and the CA of the servers' TLS. They certify no VO.

The only I/O is `save` and `load`: files 0600 in a folder 0700, replaced atomically.
"""

from __future__ import annotations

import ipaddress
import os
import secrets as random
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import NameOID

from xtreemos import names
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.vo.errors import BadKeyFile
from xtreemos.vo.model import SIGNING_ROLES, SKEW_S, Record
from xtreemos.vo.pki import ssh
from xtreemos.vo.pki import x509 as certificates
from xtreemos.vo.records.document import Trust, VoDocument, open_document, root_fingerprint, sign_document

FABRIC_SERVER_S: Final = 365 * 86400
_SECRETS_FILE: Final = "issuing.secret"
_ROOT_FILE: Final = "root.secret"
_GRID_FILE: Final = "grid.secret"
_Keys = TypeVar("_Keys", bound=Record)


class VoSecrets(Record, frozen=True, kw_only=True):
    """Issuing keys of one VO and its signed document. PEM PKCS8 for X.509 and SSH keys, nkey seeds for NATS."""

    vo: str
    document: bytes
    root_sha256: bytes
    x509_key: bytes
    ssh_user_ca: bytes
    ssh_host_ca: bytes
    nats_account: str
    nats_roles: dict[str, str]
    challenge_key: bytes
    former_challenge_keys: tuple[bytes, ...] = ()
    """They only open `stored_secrets`, also those in old backups."""

    def __repr__(self) -> str:
        return f"VoSecrets({self.vo})"


class RootKey(Record, frozen=True, kw_only=True):
    """The VO's root: certificate DER and PEM key (encrypted if a passphrase was given)."""

    vo: str
    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return f"RootKey({self.vo})"


class GridSecrets(Record, frozen=True, kw_only=True):
    """Keys of the transport of one grid. `*_seed` are nkey seeds; CA as DER and PEM."""

    name: str
    operator_seed: str
    operator_public: str
    signing_seed: str
    signing_public: str
    system_account_seed: str
    system_account_public: str
    system_user_seed: str
    system_user_public: str
    fabric_ca: bytes
    fabric_ca_key: bytes

    def __repr__(self) -> str:
        return f"GridSecrets({self.name})"

    @property
    def fabric_ca_pem(self) -> str:
        """The CA that clients of the fabric trust, as PEM."""
        return certificates.pem([x509.load_der_x509_certificate(self.fabric_ca)]).decode()

    @property
    def system_signer(self) -> str:
        """The public key of `system_account_seed` if that is only a signing key of the account, as after `SiteKeys.renewed`; else ""."""
        public = KeyPair.from_seed(self.system_account_seed).public
        return "" if public == self.system_account_public else public

    def check(self) -> None:
        """Raise XosError or ValueError unless every key can be loaded."""
        for seed in (self.operator_seed, self.signing_seed, self.system_account_seed, self.system_user_seed):
            KeyPair.from_seed(seed)
        x509.load_der_x509_certificate(self.fabric_ca)
        _load_ec(self.fabric_ca_key)

    def has_ca(self, pem: str) -> bool:
        """Tell whether the CA of a VO document is this grid's; either may have been prolonged since, which leaves the key."""
        ours = x509.load_der_x509_certificate(self.fabric_ca)
        return bool(pem) and ours.public_key() == x509.load_pem_x509_certificate(pem.encode()).public_key()


@dataclass(frozen=True)
class Founding:
    """A new VO: `secrets` go to core nodes, `root` goes offline."""

    secrets: VoSecrets
    root: RootKey


@dataclass(frozen=True)
class IssuingKeys:
    """`VoSecrets` as key objects, loaded once."""

    secrets: VoSecrets

    @cached_property
    def trust(self) -> Trust:
        """The VO as verifiers see it."""
        return open_document(self.secrets.document, root_sha256=self.secrets.root_sha256, vo=self.secrets.vo)

    @cached_property
    def x509_key(self) -> ec.EllipticCurvePrivateKey:
        """Signs sessions' and nodes' X.509 certificates."""
        return _load_ec(self.secrets.x509_key)

    @cached_property
    def certificates(self) -> tuple[x509.Certificate, ...]:
        """The key's own certificates, the one that ends first at the front. None: the VO's document has other keys now, and these are void."""
        own = [item for item in self.trust.issuing if item.public_key() == self.x509_key.public_key()]
        return tuple(sorted(own, key=lambda item: item.not_valid_after_utc))

    def issuing(self, until: int) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        """Return certificate and key for what is good `until` then: the oldest certificate that is, for not everybody has heard of a later one yet."""
        chosen = next((item for item in self.certificates if item.not_valid_after_utc.timestamp() >= until), self.certificates[-1])
        return chosen, self.x509_key

    @cached_property
    def ssh_user_ca(self) -> ed25519.Ed25519PrivateKey:
        """Signs sessions' SSH certificates."""
        return _load_ed25519(self.secrets.ssh_user_ca)

    @cached_property
    def ssh_host_ca(self) -> ed25519.Ed25519PrivateKey:
        """Signs nodes' SSH certificates."""
        return _load_ed25519(self.secrets.ssh_host_ca)

    def check(self) -> None:
        """Raise XosError or ValueError unless the document verifies and every key can be loaded."""
        _ = self.trust, self.x509_key, self.ssh_user_ca, self.ssh_host_ca
        for seed in (self.secrets.nats_account, *self.secrets.nats_roles.values()):
            KeyPair.from_seed(seed)


def found_vo(name: str, now: int, *, fabric_ca: str = "", passphrase: bytes = b"") -> Founding:
    """Make all keys of a VO and its first document.

    Args:
        name: of the VO.
        now: seconds since 1970.
        fabric_ca: PEM of the CA that the VO's NATS servers use, for the document.
        passphrase: encrypts the root key if not empty.
    """
    names.check_vo(name)
    root_key, x509_key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    root = certificates.make_ca(f"{name} VO root", key=root_key, parent=None, now=now, life_s=certificates.ROOT_S)
    issuing = certificates.make_ca(
        f"{name} VO issuing 1", key=x509_key, parent=(root, root_key), now=now, life_s=certificates.ISSUING_S
    )
    user_ca, host_ca = ed25519.Ed25519PrivateKey.generate(), ed25519.Ed25519PrivateKey.generate()
    account = KeyPair.generate(KeyKind.ACCOUNT)
    roles = {role: KeyPair.generate(KeyKind.ACCOUNT) for role in SIGNING_ROLES}
    document = VoDocument(
        vo=name,
        version=1,
        issued_at=now,
        x509_issuing=(certificates.der(issuing),),
        ssh_user_ca=(ssh.public_line(user_ca.public_key()),),
        ssh_host_ca=(ssh.public_line(host_ca.public_key()),),
        nats_account=account.public,
        nats_roles={role: pair.public for role, pair in roles.items()},
        fabric_ca=fabric_ca,
    )
    secrets = VoSecrets(
        vo=name,
        document=sign_document(document, root, root_key),
        root_sha256=root_fingerprint(root),
        x509_key=_pem(x509_key),
        ssh_user_ca=_pem(user_ca),
        ssh_host_ca=_pem(host_ca),
        nats_account=account.seed,
        nats_roles={role: pair.seed for role, pair in roles.items()},
        challenge_key=random.token_bytes(32),
    )
    return Founding(secrets, RootKey(vo=name, certificate=certificates.der(root), key=_pem(root_key, passphrase)))


def prolong_issuing(secrets: VoSecrets, root: RootKey, now: int, *, fabric_ca: str = "", passphrase: bytes = b"") -> VoSecrets:
    """Certify the issuing key for another ISSUING_S, and sign the next document with that. No key changes, so whatever was issued stays good.

    Who has not heard of the new document accepts what is issued until the certificate ends that he knows. The new certificate has the same
    subject, for a leaf names its issuer by that, and stands first: verifiers of release 0.1 judge the life of the first one that fits only.
    `fabric_ca`: PEM of the fabric's CA as it is now, if it may have been prolonged.
    """
    keys, (root_certificate, root_key) = IssuingKeys(secrets), _open_root(root, passphrase)
    last = keys.certificates[-1]
    fresh = certificates.make_ca(_title(last), key=keys.x509_key, parent=(root_certificate, root_key), now=now, life_s=certificates.ISSUING_S)
    earlier = reversed(keys.certificates)  # all stay: a service shows what they certified for as long as it lives
    document = msgspec.structs.replace(
        keys.trust.document,
        version=keys.trust.document.version + 1,
        issued_at=now,
        x509_issuing=tuple(certificates.der(item) for item in (fresh, *earlier)),
        root=_prolong_ca(root.certificate, root_key, now),
        fabric_ca=fabric_ca or keys.trust.document.fabric_ca,
    )
    return msgspec.structs.replace(secrets, document=sign_document(document, root_certificate, root_key))


def sign_dissolution(trust: Trust, root: RootKey, now: int) -> Trust:
    """Sign the last document of a VO."""
    document = msgspec.structs.replace(trust.document, version=trust.document.version + 1, issued_at=now, dissolved_at=now)
    return open_document(sign_document(document, *_open_root(root, b"")), root_sha256=trust.root_sha256, vo=trust.vo)


def prolong_fabric(grid: GridSecrets, now: int) -> GridSecrets:
    """Return the transport's keys with a CA that lives on, if its end is in sight; each core node may do so for itself, for the key stays."""
    return msgspec.structs.replace(grid, fabric_ca=_prolong_ca(grid.fabric_ca, _load_ec(grid.fabric_ca_key), now))


def _prolong_ca(certificate: bytes, key: ec.EllipticCurvePrivateKey, now: int) -> bytes:
    """Return a self-signed CA (DER) as it is, or if it ends within 20 years one with the same name and key that does not: for VOs and grids of release 0.1."""
    old = x509.load_der_x509_certificate(certificate)
    if old.not_valid_after_utc.timestamp() > now + 2 * certificates.ISSUING_S:
        return certificate
    return certificates.der(certificates.make_ca(_title(old), key=key, parent=None, now=now, life_s=certificates.ROOT_S))


def _title(certificate: x509.Certificate) -> str:
    return str(certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


def _open_root(root: RootKey, passphrase: bytes) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    return x509.load_der_x509_certificate(root.certificate), _load_ec(root.key, passphrase)


def rotate_issuing(secrets: VoSecrets, root: RootKey, now: int, *, passphrase: bytes = b"") -> VoSecrets:
    """Replace every issuing key but the NATS account by new ones, and sign the next document.

    Credentials of the old keys are refused as soon as a verifier has the new document: this is the answer to a stolen issuer.
    The NATS signing keys' old entries go when the account JWT is minted again from the new document.
    """
    old = open_document(secrets.document, root_sha256=secrets.root_sha256, vo=secrets.vo).document
    root_certificate, root_key = _open_root(root, passphrase)
    x509_key = ec.generate_private_key(ec.SECP256R1())
    title = f"{secrets.vo} VO issuing {old.version + 1}"
    issuing = certificates.make_ca(title, key=x509_key, parent=(root_certificate, root_key), now=now, life_s=certificates.ISSUING_S)
    user_ca, host_ca = ed25519.Ed25519PrivateKey.generate(), ed25519.Ed25519PrivateKey.generate()
    roles = {role: KeyPair.generate(KeyKind.ACCOUNT) for role in SIGNING_ROLES}
    document = msgspec.structs.replace(
        old,
        version=old.version + 1,
        issued_at=now,
        x509_issuing=(certificates.der(issuing),),
        ssh_user_ca=(ssh.public_line(user_ca.public_key()),),
        ssh_host_ca=(ssh.public_line(host_ca.public_key()),),
        nats_roles={role: pair.public for role, pair in roles.items()},
        root=_prolong_ca(root.certificate, root_key, now),
    )
    return VoSecrets(
        vo=secrets.vo,
        document=sign_document(document, root_certificate, root_key),
        root_sha256=secrets.root_sha256,
        x509_key=_pem(x509_key),
        ssh_user_ca=_pem(user_ca),
        ssh_host_ca=_pem(host_ca),
        nats_account=secrets.nats_account,
        nats_roles={role: pair.seed for role, pair in roles.items()},
        challenge_key=random.token_bytes(32),
        former_challenge_keys=(secrets.challenge_key, *secrets.former_challenge_keys),
    )


def found_grid(name: str, now: int) -> GridSecrets:
    """Make the transport's keys: NATS operator with a signing key, system account and user, and the servers' CA."""
    names.check_vo(name)
    operator, signing = KeyPair.generate(KeyKind.OPERATOR), KeyPair.generate(KeyKind.OPERATOR)
    account, user = KeyPair.generate(KeyKind.ACCOUNT), KeyPair.generate(KeyKind.USER)
    key = ec.generate_private_key(ec.SECP256R1())
    authority = certificates.make_ca(f"{name} fabric CA", key=key, parent=None, now=now, life_s=certificates.ROOT_S)
    return GridSecrets(
        name=name,
        operator_seed=operator.seed,
        operator_public=operator.public,
        signing_seed=signing.seed,
        signing_public=signing.public,
        system_account_seed=account.seed,
        system_account_public=account.public,
        system_user_seed=user.seed,
        system_user_public=user.public,
        fabric_ca=certificates.der(authority),
        fabric_ca_key=_pem(key),
    )


def fabric_dns(grid: str) -> str:
    """DNS name that every NATS server of a grid holds; clients check this one."""
    return f"nats.{grid}.grid.xtreemos.internal"


def issue_server(grid: GridSecrets, public: ec.EllipticCurvePublicKey, *, node: str, addresses: tuple[str, ...], now: int) -> bytes:
    """Issue the TLS certificate of one NATS server (clients and routes), as PEM of the leaf; serverAuth and clientAuth."""
    alternatives: list[x509.GeneralName] = [x509.DNSName(names.check_node(node)), x509.DNSName(fabric_dns(grid.name))]
    alternatives += [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
    authority = x509.load_der_x509_certificate(grid.fabric_ca)
    leaf = certificates.make_leaf(
        f"{node} fabric server",
        public=public,
        issuer=(authority, _load_ec(grid.fabric_ca_key)),
        alternatives=alternatives,
        server=True,
        serial=random.randbits(62) | 1,
        not_before=now - SKEW_S,
        not_after=now + FABRIC_SERVER_S,
    )
    return certificates.pem([leaf])


def new_server_key() -> tuple[ec.EllipticCurvePrivateKey, bytes]:
    """Make a key for a TLS server; returns it and its PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key, _pem(key)


def save(folder: Path, item: VoSecrets | RootKey | GridSecrets) -> Path:
    """Write keys to their file in `folder` (made 0700 if missing); returns the path."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    name = {VoSecrets: _SECRETS_FILE, RootKey: _ROOT_FILE, GridSecrets: _GRID_FILE}[type(item)]
    path = folder / name
    temporary = folder / f".{name}.{random.token_hex(6)}"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as out:
        out.write(item.to_bytes())
        out.flush()
        os.fsync(out.fileno())
    temporary.replace(path)
    return path


def has_grid_keys(folder: Path) -> bool:
    """Tell whether the transport's keys lie in a node's folder: it is a core node, or may become one when the grid grows."""
    return (folder / _GRID_FILE).exists()


def has_issuing_keys(folder: Path) -> bool:
    """Tell whether a VO's issuing keys lie in its folder: only tokens for core nodes bring them."""
    return (folder / _SECRETS_FILE).exists()


def load_vo(folder: Path) -> VoSecrets:
    """Read a VO's issuing keys; raises BadKeyFile."""
    return _load(VoSecrets, folder / _SECRETS_FILE)


def has_root(folder: Path) -> bool:
    """Tell whether a VO's root key still lies in its folder, where its founding put it."""
    return (folder / _ROOT_FILE).exists()


def load_root(folder: Path) -> RootKey:
    """Read a VO's root key; raises BadKeyFile."""
    return _load(RootKey, folder / _ROOT_FILE)


def read_root(data: bytes) -> RootKey:
    """Read a root key that somebody brings, as `save` wrote it; raises BadKeyFile."""
    try:
        return RootKey.from_bytes(data)
    except msgspec.MsgspecError as error:
        raise BadKeyFile("this file is no VO's root key", "it is the one that `xos vo create` named") from error


def load_grid(folder: Path) -> GridSecrets:
    """Read the transport's keys; raises BadKeyFile."""
    return _load(GridSecrets, folder / _GRID_FILE)


def _load(kind: type[_Keys], path: Path) -> _Keys:
    try:
        return kind.from_bytes(_read_private(path))
    except msgspec.DecodeError as error:
        raise BadKeyFile(f"{path} is damaged", "restore it from a backup") from error


def _read_private(path: Path) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        raise BadKeyFile(f"cannot read {path}: {error.strerror}") from error
    with os.fdopen(descriptor, "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_mode & 0o077 or status.st_uid != os.getuid():
            raise BadKeyFile(f"{path} holds keys and others can read it", f"chmod 600 {path}, then replace the keys")
        return file.read()


def _pem(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey, passphrase: bytes = b"") -> bytes:
    protection: serialization.KeySerializationEncryption = serialization.NoEncryption()
    if passphrase:
        protection = serialization.BestAvailableEncryption(passphrase)
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, protection)


def _load_ec(pem: bytes, passphrase: bytes = b"") -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, passphrase or None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise BadKeyFile("not an elliptic curve key")
    return key


def _load_ed25519(pem: bytes) -> ed25519.Ed25519PrivateKey:
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, ed25519.Ed25519PrivateKey):
        raise BadKeyFile("not an Ed25519 key")
    return key
