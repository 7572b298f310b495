"""Who is calling: the answer of authentication, as every handler of every service gets it.

It knows no certificate, token or socket: the gate that verified those made it. A `Caller` that exists was verified.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.names import member_of

CallerKind = Literal["anonymous", "user", "node", "personal", "local"]
JOB_ROLE = "job:"
"""Before a job's id, the role of credentials that are that job's (see `vo.cda.core.job_credentials`)."""
OUTLIVES = "outlives"
"""Role of credentials of the line that a log-out leaves."""
PROXY_ROLE = "proxy:"
"""Before `HEAD:TIME`, the role of credentials that a head has signed, with its certificate of that time (see `vo.pki.proxy_certificates`)."""


@dataclass(frozen=True, slots=True)
class Caller:
    """One verified caller.

    `anonymous` proved nothing (only *open* methods), `user` and `node` hold a credential of VO `vo`, `local` is a process
    of this machine known by its Unix `uid` (from SO_PEERCRED; other kinds have None).
    `personal` is a node that one member controls. It is no `node`, so a method refuses it unless it names this kind.
    """

    kind: CallerKind
    vo: str = ""
    name: str = ""
    sid: str = ""
    serial: int = 0
    uid: int | None = None
    roles: frozenset[str] = frozenset()
    address: str = ""
    """Where the connection comes from, for rate limits and the audit; never for a decision about rights."""
    attested: Attested = Attested()  # noqa: RUF009  # frozen
    """Of a node that we have connected to: the site, owner and labels in its certificate. The registry may have changed them since."""
    issued_at: int = field(default=0, compare=False)
    """Of such a node, or of an admitted caller: when its certificate was issued, by which a later revocation is judged."""

    def has_role(self, role: str) -> bool:
        """Tell whether a verified credential gives `role`."""
        return role in self.roles

    @property
    def member(self) -> str:
        """The name of a user, or of the member whom a personal node serves; "" for other callers."""
        return self.name if self.kind == "user" else member_of(self.name) if self.kind == "personal" else ""

    @property
    def job(self) -> str:
        """The job whose credentials these are; "" for those of a log-in or a node."""
        for role in self.roles:
            if role.startswith(JOB_ROLE):
                return role.removeprefix(JOB_ROLE)
        return ""

    def __str__(self) -> str:
        """Say it as the audit does: `user alice@demo`, `node n2@demo`, `local uid 0`, `anonymous`."""
        if self.kind in ("user", "node"):
            return f"{self.kind} {self.name}@{self.vo}"
        if self.kind == "personal":
            return f"personal node {self.name}@{self.vo}"
        return f"local uid {self.uid}" if self.kind == "local" else "anonymous"
