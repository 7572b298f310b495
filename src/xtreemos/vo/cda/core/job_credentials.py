"""Job credentials, with which a job starts other jobs: their issue, contents and revocation.

The job's node requests them, and presents the user's authorisation: the signed submission of a detached job, or a `Ticket` of the
agent that follows a foreground job. The credentials last LIFE_S, and no longer than the job's time limit. They have the role
`member`, the job's name and its limits (`vo/pki/certificate_limits.py`), and no certificate for ssh.

Their certificate has no session id of its own. It carries the id of a *line* of descent, which is computed from the log-in's id.
So one record, which nodes of every version understand, revokes all generations of jobs below a log-in. A log-in has two lines: its
foreground jobs and their descendants end with the log-in, while the descendants of a detached job outlive a log-out. No session
is stored under a line's id, so no CDA renews these credentials as those of a log-in.

An issue may race with the end of a log-in. `issue` records the credentials and then checks for revocations; `end` revokes and then
reads these records. So at least one of them sees the other.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from typing import Final

import msgspec

from xtreemos.fabric.caller import JOB_ROLE, OUTLIVES, Caller
from xtreemos.foundation import releases
from xtreemos.names import DEPTH_MAX, ROOTS_KEPT, serves
from xtreemos.vo.cda.core.context import CdaContext, add_issue
from xtreemos.vo.client.cda_client import Issued
from xtreemos.vo.errors import BadCredential, Revoked
from xtreemos.vo.model import AWAY_S_MAX, CHAIN_S, SKEW_S, Credentials, Issue, JobIssues, JobSettings, Proofs, PublicKeys, Session
from xtreemos.vo.pki import proxy_certificates
from xtreemos.vo.pki.certificate_limits import Limits, bounds_of
from xtreemos.vo.pki.credentials import SessionKeys, check_proofs
from xtreemos.vo.pki.revocation import RevocationSet, line_of, login_of, sid_key
from xtreemos.vo.pki.signed_statement import Statement, check_signature, read_statement, sign_statement
from xtreemos.vo.pki.x509 import load_p256, verify_user_x509
from xtreemos.vo.records.document import Trust
from xtreemos.vo.records.grid_file import SiteEntry

DOMAIN: Final = b"xos-children-v1|"
LIFE_S: Final = 3600
TICKET_S: Final = 2 * SKEW_S
"""A ticket is made when it is needed."""
RECORD_BYTES_MAX: Final = 16 * 1024
_NO_SID: Final = "0" * 32
MANDATE_BYTES_MAX: Final = 2560
"""A ticket has room for no more. A job with longer limits depends on the core nodes."""


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """An agent's word that it follows this foreground job on this node, now. An agent of an earlier version gives no `limits`."""

    job: str
    node: str
    issued_at: int
    limits: Limits | None = None
    mandate: bytes = b""


@dataclass(frozen=True, slots=True)
class Word:
    """What was checked: `signer` has started `job`, by credentials that were good at `at`, and it runs on `node`."""

    signer: Caller
    at: int
    job: str
    node: str
    detached: bool
    limits: Limits | None = None
    mandate: bytes = b""
    is_independent: bool = False
    """Only a submission can say so. A chain is thus a chain of jobs that the manager lists and ends."""


def sign_ticket(ticket: Ticket, issued: Issued) -> bytes:
    """Return the record of `ticket`."""
    return sign_statement(DOMAIN, msgspec.msgpack.encode(ticket), issued.credentials.x509, issued.keys.x509)


def _read_ticket(record: bytes) -> tuple[Statement, Ticket]:
    statement = read_statement(record, what="ticket", bytes_max=RECORD_BYTES_MAX, refuse=BadCredential)
    try:
        return statement, msgspec.msgpack.decode(statement.body, type=Ticket)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadCredential("the ticket cannot be read") from error


def open_ticket(record: bytes, trust: Trust, *, job: str, node: str, now: int, site: str = "") -> Word:
    """Check that a user has just signed this for that job and node; raises BadCredential. Revocation is looked at by `issue`."""
    statement, ticket = _read_ticket(record)
    signer, issued_at = verify_user_x509(statement.chain, trust, now, site)
    check_signature(statement, DOMAIN, what="ticket", refuse=BadCredential)
    if (ticket.job, ticket.node) != (job, node):
        raise BadCredential("the ticket is for another job or node")
    if abs(now - ticket.issued_at) > TICKET_S:
        raise BadCredential("the ticket has expired")
    return Word(signer, issued_at, job, node, detached=False, limits=ticket.limits, mandate=ticket.mandate)


def prove(keys: SessionKeys, *, vo: str, job: str, node: str) -> Proofs:
    """Show that fresh keys are ours. To repeat that gets nobody anything: the credentials are for the same keys."""
    return keys.prove(vo, _NO_SID, f"{job}@{node}")


def mandate_for(job: str, limits: Limits, issued: Issued, site: SiteEntry | None) -> bytes:
    """Return the mandate by which the heads of `site` may certify a job. The holder of a proxy certificate passes its own on."""
    leaf = issued.credentials.x509[0]
    if issued.is_proxy:
        return proxy_certificates.claims_in(leaf).mandate
    if site is None:
        return b""
    record = proxy_certificates.sign_mandate(
        proxy_certificates.Mandate(job, limits, site.name, tuple(site.heads)), leaf, issued.keys.x509
    )
    return record if len(record) <= MANDATE_BYTES_MAX else b""


def mandate_in(ticket: bytes) -> bytes:
    """Return the mandate in a ticket, *without* checking either. Raises BadCredential."""
    return _read_ticket(ticket)[1].mandate


def _check_request(vo: str, word: Word, keys: PublicKeys, proofs: Proofs) -> None:
    check_proofs(keys, proofs, vo=vo, sid=_NO_SID, challenge=f"{word.job}@{word.node}")
    if not serves(word.node, word.signer.name):
        raise BadCredential("personal node", f"it does not serve {word.signer.name}", hint="")


def _limits(word: Word, now: int, paused_s: float, chain_s: float = 0.0) -> Limits:
    """Return the limits for a job's certificate. If another job has signed the word, they are within that job's.

    `chain_s` is the VO's lifetime of chains. Only a job that a log-in has signed gets it anew; all others get what their signer had left.
    """
    above = bounds_of(word.signer)
    is_independent = word.is_independent and bool(above.line)
    own = word.limits or msgspec.structs.replace(above, started_at=now, restores="")
    if option := above.exceeded_by(own, is_independent=is_independent):
        whose = f"job {word.signer.job}" if word.signer.job else "the robot's token"
        raise BadCredential(f"job {word.job} exceeds the {option} of {whose}", hint="")
    if word.job in above.line:
        raise BadCredential(f"job {word.job} has the id of an ancestor", hint="")
    if len(above.line) > DEPTH_MAX:
        raise BadCredential(f"job {word.job} has more than {DEPTH_MAX} ancestors", hint="")
    if not word.detached:  # the manager bounds the pauses of a detached job
        paused_s = min(paused_s, AWAY_S_MAX)
    chains_until = min(now + chain_s, own.chain_ends_at or math.inf, above.chains_until if above.line else math.inf)
    kept = above.line[:ROOTS_KEPT] if is_independent else above.line
    return msgspec.structs.replace(
        own,
        started_at=min(now, own.started_at + paused_s),
        line=(*kept, word.job),
        links=(*(job for job in above.links if job in kept), *([word.job] if is_independent else [])),
        chains_until=chains_until if chains_until > now else 0.0,
        is_cut=above.is_cut,
        actions=above.actions,
        host=own.host if own.host and own.host.node == word.node and not above.line else None,
    )


def chain_lifetime_s(settings: JobSettings) -> float:
    """Return how long a chain of independent jobs lives; 0 if there are none. Earlier releases would not end a chain. Pure."""
    if not releases.is_assured(settings.oldest_release, releases.Feature.INDEPENDENT_JOBS):
        return 0.0
    return CHAIN_S if settings.chain_s is None else settings.chain_s


async def issue(desk: CdaContext, word: Word, keys: PublicKeys, proofs: Proofs, *, paused_s: float = 0.0) -> Credentials:
    """Certify keys for a job. By its node's word, the job was frozen or has waited for `paused_s`, which postpones its time limit.

    Raises:
        BadCredential: the keys are not proven, the job exceeds its parent, or its time is over.
        Revoked: the user, or what the job descends from. TooManyAttempts: its node asks in a loop.
    """
    _check_request(desk.vo, word, keys, proofs)
    user, login, registry = word.signer.name, login_of(word.signer), desk.registry
    outlives = word.detached or word.signer.has_role(OUTLIVES)
    line = line_of(login, outlives=outlives)
    now, serial = await registry.first_valid("user", user, desk.now()), desk.serial()
    settings = await registry.settings.get("vo")
    limits = _limits(word, now, paused_s, chain_lifetime_s(settings.record if settings else JobSettings()))
    made = Issue(serial=serial, nats_key=keys.nats, expires_at=int(min(now + LIFE_S, limits.ends_at or math.inf)))
    if made.expires_at <= now:
        raise BadCredential(f"the time of job {word.job} is over", hint="")
    await registry.job_issues(user).change(
        f"{word.job}-{line}",
        lambda old: JobIssues(line=line, issues=add_issue(old.issues if old else (), made, now)),
        ttl_s=LIFE_S + SKEW_S,
    )
    member = await registry.users.get(user)
    is_over = not outlives and (await registry.is_session_revoked(login) or word.at <= await registry.logins_ended_at())
    if is_over or member is None or member.record.state != "active" or await registry.is_revoked(line, user, word.at):
        raise Revoked(f"the session that job {word.job} comes from is over")
    roles = ("member", f"{JOB_ROLE}{word.job}", limits.as_role(), *([OUTLIVES] if outlives else []))
    session = Session(sid=line, user=user, created_at=now, ends_at=made.expires_at, expires_at=made.expires_at, roles=roles)
    # With the fabric the id names an inbox: each job has its own, in which no other one's node reads. A connection keeps it over renewals.
    inbox = hashlib.sha256(f"{line}|{word.job}|{word.node}".encode()).hexdigest()[:32]
    own = desk.issuer.issue_user(msgspec.structs.replace(session, sid=inbox), keys, serial=serial, now=now)
    return msgspec.structs.replace(own, ssh="", x509=desk.issuer.issue_user(session, keys, serial=serial, now=now).x509)


def issue_proxy(
    head: Issued, word: Word, keys: PublicKeys, proofs: Proofs, *, revoked: RevocationSet, now: int, paused_s: float = 0.0
) -> Credentials:
    """As `issue`, on a head, by the job's mandate. The credentials open no connection to the core's fabric."""
    _check_request(head.trust.vo, word, keys, proofs)
    limits, chain = _limits(word, now, paused_s), head.credentials.x509
    until = int(min(now + proxy_certificates.LIFE_S, limits.ends_at or math.inf, proxy_certificates.end_of(word.mandate)))
    if until <= now:
        raise BadCredential(f"the time or the mandate of job {word.job} is over", hint="")
    line = line_of(login_of(word.signer), outlives=word.detached or word.signer.has_role(OUTLIVES))
    claims = proxy_certificates.Claims(word.signer.name, line, limits, word.mandate, chain[0])
    leaf = proxy_certificates.certify(claims, load_p256(keys.x509), head.keys.x509, now=now, until=until)
    job, signed_at = verify_user_x509([leaf], head.trust, now, head.attested.site)
    if revoked.covers(job, signed_at) or (not word.detached and revoked.covers(word.signer, word.at)):
        raise Revoked(f"the session that job {word.job} comes from is over")
    return Credentials(
        vo=job.vo,
        name=job.name,
        sid=line,
        serial=job.serial,
        issued_at=now,
        expires_at=until,
        ends_at=until,
        roles=tuple(sorted(job.roles)),
        ssh="",
        nats="",
        x509=(leaf, *chain),
    )


async def end(desk: CdaContext, user: str, login: str, who: str, *, jobs: bool) -> None:
    """A log-in was revoked: so is what its foreground jobs have; with `jobs` both its lines, and what they have signed."""
    known = await desk.registry.job_issues(user).all()
    has_heads = bool(await desk.registry.sites.names())  # their certificates are not noted, and last as long as the log-in's
    for line in (line_of(login, outlives=outlives) for outlives in ((False, True) if jobs else (False,))):
        issues = tuple(issue for one in known if one.line == line for issue in one.issues)
        if issues or jobs or has_heads:
            await desk.revoke(sid_key(line), issues, who, jobs=jobs, tickets=has_heads)


async def end_all(desk: CdaContext, user: str, who: str) -> None:
    """A user was revoked: the fabric has to hear of each key that their jobs have, also of log-ins that have ended."""
    known = await desk.registry.job_issues(user).all()
    for line in sorted({one.line for one in known}):
        await desk.revoke(sid_key(line), tuple(issue for one in known if one.line == line for issue in one.issues), who)
