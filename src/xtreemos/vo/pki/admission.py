"""Admission: a certificate comes in, a `Caller` or a refusal comes out, and every refusal stands in the audit.

One per VO and process. It joins the strict verifiers, the revocation set and the audit, so that no listener can forget one of the
three. It knows no sockets; whoever holds one passes what the peer showed and where it comes from.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from xtreemos import names
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import BadToken
from xtreemos.fabric.jwt import Claims, issued_user, verify_user
from xtreemos.vo.audit.audit_log import Audit, AuditRecord, Refusals
from xtreemos.vo.errors import BadCredential, Revoked
from xtreemos.vo.pki.revocation import RevocationSet
from xtreemos.vo.pki.ssh import verify_ssh_user
from xtreemos.vo.pki.x509 import verify_x509
from xtreemos.vo.records.document import Trust

ADDRESS_MAX: Final = 64


@dataclass
class Admission:
    """The gate of one VO."""

    trust: Trust
    revoked: RevocationSet
    audit: Audit
    clock: Callable[[], float]
    member: str = ""
    """On a personal node: the only user who is admitted. No node is."""
    site: str = ""
    """The site whose proxy certificates are admitted."""
    refuse: Refusals = field(init=False)
    """Audits what a listener refuses for reasons of its own."""

    def __post_init__(self) -> None:
        """Refusals go into the same audit."""
        self.refuse = Refusals(self.audit, self.trust.vo)

    def go_by(self, trust: Trust) -> None:
        """Admit by a newer document of the VO."""
        self.trust = trust

    def x509(self, chain: Sequence[bytes], address: str = "") -> Caller:
        """Admit a TLS peer by its certificate chain (DER, leaf first).

        Raises:
            BadCredential: refused, with the reason; audited.
        """
        return self._admit("x509", lambda now: verify_x509(chain, self.trust, now, self.site), address)

    def ssh(self, line: str, unix_user: str, address: str = "") -> Caller:
        """Admit an SSH log-in of Unix user `unix_user` by a certificate (OpenSSH line).

        Raises:
            BadCredential: refused, with the reason; audited.
        """

        def check(now: int) -> tuple[Caller, int]:
            caller, issued_at = verify_ssh_user(line, self.trust, now)
            if names.unix_name(caller.name, caller.vo) != unix_user:
                raise BadCredential("bad principal", f"{caller} is not {unix_user[:64]!r}")
            return caller, issued_at

        return self._admit("ssh", check, address)

    def nats(self, token: str, account: Claims, address: str = "") -> None:
        """Audit that a server of the fabric refused a client with this token. The server does not say why, so our own verifier is asked.

        `account` is the VO's as the servers know it. Whose token it is stands in the reason: whoever showed it has proven nothing.
        """
        whose, why = "", "the client did not prove that the token is its own"
        try:
            whose = f" (token of {issued_user(token, account).name})"
            verify_user(token, account=account, now=self.clock(), address=address)
        except BadToken as error:
            why = error.message
        self.refuse("anonymous", "admit.nats", f"{why}{whose}", address)

    def _admit(self, dialect: str, check: Callable[[int], tuple[Caller, int]], address: str) -> Caller:
        now = int(self.clock())
        caller = Caller("anonymous")
        try:
            caller, issued_at = check(now)
            if self.revoked.covers(caller, issued_at):
                raise Revoked(f"the credential of {caller} was revoked")
            if self.member and (caller.kind, caller.name) != ("user", self.member):
                raise BadCredential("personal node", f"it serves only {self.member}", hint="use another node")
        except BadCredential as error:
            if dialect == "x509":  # thousands a second; who comes by ssh costs sshd a process each time
                self.refuse(str(caller), "admit.x509", error.message, address[:ADDRESS_MAX], reason=error.reason)
                raise
            detail = {"address": address[:ADDRESS_MAX], "reason": error.reason}
            record = AuditRecord(
                at=now, vo=self.trust.vo, who=str(caller), what=f"admit.{dialect}", allowed=False, why=error.message, detail=detail
            )
            self.audit.append(record)
            raise
        return replace(caller, address=address, issued_at=issued_at)


class Gated(Protocol):
    """A VO as something that has a gate."""

    @property
    def admission(self) -> Admission:
        """The gate."""
