"""The keys of a site's fabric, and the tokens that its heads issue. No key of the VO is among them. Pure, apart from new keys.

A client's key is derived from the serial of its certificate. So every head can turn a revocation of the VO into one of the site
without a list of what it has issued, and a client never signs a site's challenge with its key of the core's fabric.
The keys of roles are derived from the VO's public ones, so `xos vo renew --new-keys` voids the site's tokens, too.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.caller import OUTLIVES, Caller
from xtreemos.fabric.link import Credentials
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.vo.model import CREDENTIAL_S_MAX, Record, Revocation
from xtreemos.vo.pki.authority_keys import GridSecrets, found_grid
from xtreemos.vo.pki.credentials import LOGIN_TAG
from xtreemos.vo.pki.revocation import nats_revocations
from xtreemos.vo.pki.topic_permissions import ANOTHER, at_sites, restrictions

CLIENT_ROLES: Final = ("member", "node")
Roles = Mapping[str, str]
"""`VoDocument.nats_roles`."""


def grid_name(site_id: str) -> str:
    """Return the name of a site's cluster, which is also part of its servers' TLS name."""
    return f"site-{site_id}"


def inbox_id(secret: bytes) -> str:
    """Return the id of a member's inbox. Only the holder of the secret gets a token that reads it."""
    return hashlib.sha256(secret).hexdigest()[:32]


def _login_tags(caller: Caller) -> list[str]:
    return [LOGIN_TAG] if caller.kind == "user" and not caller.has_role(OUTLIVES) else []


class TopicTerms(NamedTuple):
    """The first words that the VO's rules name, and a digest of everything that decides who may use the site's topics.

    The key that signs tokens is derived from the digest. A change therefore voids all tokens, on every head alike and without a clock.
    """

    named: frozenset[str]
    digest: str


class SiteKeys(Record, frozen=True, kw_only=True):
    """The operator's keys and the CA of one site, and the secret from which its other keys are derived."""

    grid: GridSecrets
    secret: bytes
    keys_at: int = 0
    """The `Site.keys_at` for which they were made."""
    first_account: str = ""
    """The account of the site's first keys, if these are later ones."""

    def __repr__(self) -> str:
        return f"SiteKeys({self.grid.name})"

    @classmethod
    def generate(cls, site_id: str, now: int) -> SiteKeys:
        """Make the keys of a new site."""
        return cls(grid=found_grid(grid_name(site_id), now), secret=secrets.token_bytes(32))

    def renewed(self, keys_at: int, now: int) -> SiteKeys:
        """Make keys that share no secret with these.

        The servers store their streams under the public keys of the two accounts, so those stay. Their private halves, which former
        heads know, sign nothing that the new operator accepts (`jwt.mint_operator`).
        """
        grid = msgspec.structs.replace(found_grid(self.grid.name, now), system_account_public=self.grid.system_account_public)
        return SiteKeys(grid=grid, secret=secrets.token_bytes(32), keys_at=keys_at, first_account=self.account)

    def _derived(self, kind: KeyKind, purpose: str) -> KeyPair:
        return KeyPair(kind, Ed25519PrivateKey.from_private_bytes(hmac.digest(self.secret, purpose.encode(), "sha256")))

    def _role_key(self, role: str, roles: Roles) -> KeyPair:
        return self._derived(KeyKind.ACCOUNT, f"role {role} {roles[role] if role in CLIENT_ROLES else ''}")

    def _client_key(self, serial: int) -> KeyPair:
        return self._derived(KeyKind.USER, f"client {serial}")

    @property
    def account(self) -> str:
        """The public key of the account that has the site's streams."""
        return self.first_account or self._derived(KeyKind.ACCOUNT, "account").public

    def account_token(self, roles: Roles, void: Mapping[str, int], now: int) -> str:
        """Make the account's JWT, which lists the keys `void`. Without `roles` it admits only heads."""
        names = ("service", *(CLIENT_ROLES if roles else ()))
        return jwt.mint_account(
            KeyPair.from_seed(self.grid.signing_seed),
            account=self.account,
            name=self.grid.name,
            now=now,
            scopes=[
                jwt.Scope(self._role_key(role, roles).public, role, subjects.permissions(role, guarded=True)) for role in names
            ],
            limits=jwt.AccountLimits(),
            mappings=subjects.guard_mappings(),
            revocations=void,
        )

    def void_keys(self, revocations: Collection[Revocation], now: int, derived: dict[int, str]) -> dict[str, int]:
        """Return the `nats_revocations` of this site. `derived` caches the keys by their serials from one call to the next.

        A key is void up to the end of its certificate: a head that was cut off may have issued a token after the revocation.
        """
        serials = {serial for one in revocations for serial in one.serials}
        for serial in derived.keys() - serials:
            del derived[serial]
        derived.update({serial: self._client_key(serial).public for serial in serials - derived.keys()})
        return nats_revocations(revocations, now, lambda one: [derived[serial] for serial in one.serials])

    def topics_account_token(self, terms: TopicTerms, void: Mapping[str, int], now: int) -> str:
        """Make the JWT of the account of the site's topics. It stores nothing, and shares nothing with another account."""
        return jwt.mint_account(
            KeyPair.from_seed(self.grid.signing_seed),
            account=self.topics_account,
            name=f"{self.grid.name} topics",
            now=now,
            scopes=[jwt.Scope(self._topics_key(terms).public, "topics", at_sites(terms.named))],
            revocations=void,
        )

    def for_topics(self, caller: Caller, user: str, terms: TopicTerms, *, now: int, expires_at: int) -> Credentials:
        """Make the credentials with which a verified member, or a node in the name of `user`, uses the site's topics."""
        key, tags = self._client_key(caller.serial), restrictions(terms.named, lambda word: word == ANOTHER)
        token = jwt.mint_user(
            self._topics_key(terms),
            account=self.topics_account,
            user=key.public,
            name=user,
            now=now,
            expires_at=expires_at,
            tags=[*tags, *_login_tags(caller)],
        )
        return Credentials(token, key)

    @property
    def topics_account(self) -> str:
        """The public key of the account of the site's topics."""
        return self._derived(KeyKind.ACCOUNT, "topics").public

    def _topics_key(self, terms: TopicTerms) -> KeyPair:
        return self._derived(KeyKind.ACCOUNT, f"topics {terms.digest}")

    def for_head(self, node: str, now: int) -> Credentials:
        """Make credentials with the role `service`."""
        key, signer = KeyPair.generate(KeyKind.USER), self._role_key("service", {})
        token = jwt.mint_user(signer, account=self.account, user=key.public, name=node, now=now, expires_at=now + CREDENTIAL_S_MAX)
        return Credentials(token, key)

    def for_client(self, caller: Caller, roles: Roles, *, inbox_secret: bytes, now: int, expires_at: int) -> Credentials:
        """Make the credentials of a verified member or node."""
        key = self._client_key(caller.serial)
        token = jwt.mint_user(
            self._role_key("node" if caller.kind == "node" else "member", roles),
            account=self.account,
            user=key.public,
            name=caller.name,
            now=now,
            expires_at=expires_at,
            tags=[f"sid:{inbox_id(inbox_secret)}", *_login_tags(caller)],
        )
        return Credentials(token, key)
