"""A submission that carries its user's signature: a node checks the user's wish itself and trusts no manager for it.

It is a signed statement (`vo.pki.signed_statement`) under the domain `xos-submit-v1|`; its body is the encoded spec. This module does not know
how a chain is judged: that comes in as `verify_chain`. Nothing here reads a clock: a job may be placed hours after it was
submitted, so the chain must have been valid at `submitted_at` of the spec, and revocation is the judge's to look at *now*.

An older manager or node skips `JobSpec.course`, and would start at once what has to wait. So such a job is signed as one for a node that does not
exist, and its true wish for a node goes in the course: under an older manager it waits for a newer one, and an older node refuses it.

An amended record is AMENDED, followed by the original record and a statement under `xos-amend-v1|`, whose body is an `Amendment`. It
stands in for the original everywhere, so a job's limits have one source. Both signers must be allowed to submit the resulting job.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from xtreemos.aem.definition.amendment import Amendment, Limits, amended, spans_of
from xtreemos.aem.detached.model import AMENDED, BadSubmission
from xtreemos.aem.jobspec import JobSpec, from_wire
from xtreemos.aem.scheduling.family import why_beyond_token, why_no_child
from xtreemos.errors import XosError
from xtreemos.fabric.caller import Caller
from xtreemos.vo.model import SKEW_S
from xtreemos.vo.pki.certificate_limits import bounds_of
from xtreemos.vo.pki.signed_statement import Statement, check_signature, read_statement, sign_statement

DOMAIN = b"xos-submit-v1|"
AMENDMENT_DOMAIN = b"xos-amend-v1|"
RECORD_BYTES_MAX = 600 * 1024
AMENDMENT_BYTES_MAX = 64 * 1024
NO_NODE = "with-newer-xtreemos"

VerifyChain = Callable[[Sequence[bytes], float], Caller]
"""(DER certificates, leaf first; when they must have been valid, seconds since 1970) -> who it is; raises XosError."""


@dataclass(frozen=True, slots=True)
class Submission:
    """A record whose signature was checked. `array`: the id of the array if `spec` is one task of it. `arrives`: see `model.Row`."""

    spec: JobSpec
    caller: Caller
    record: bytes
    array: str = ""
    arrives: str = ""
    amendment: Amendment | None = None


Verify = Callable[[bytes], Submission]
"""`verify_submission` bound to a judge (and cached, where the same records come often)."""


def sign_submission(spec: JobSpec, chain_der: Sequence[bytes], key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the record to publish: `spec` signed by the session's key.

    Raises:
        BadSubmission: the record would be too large. Definite.
    """
    if spec.course is not None:
        spec = msgspec.structs.replace(spec, node=NO_NODE, course=msgspec.structs.replace(spec.course, node=spec.node))
    record = sign_statement(DOMAIN, msgspec.msgpack.encode(spec), chain_der, key)
    if len(record) > RECORD_BYTES_MAX:
        raise BadSubmission(f"the job takes {len(record)} bytes, {RECORD_BYTES_MAX} are allowed", "pass large data in files")
    return record


def sign_amendment(
    record: bytes,
    jobs: Sequence[str],
    limits: Limits,
    *,
    follows: int,
    now_at: float,
    chain_der: Sequence[bytes],
    key: ec.EllipticCurvePrivateKey,
) -> bytes:
    """Return the record to publish in place of `record`, which may be amended already. Raises BadSubmission."""
    original, earlier = _split(record)
    limits = limits.over(_open_amendment(earlier)[1].limits) if earlier else limits
    body = Amendment(
        digest=hashlib.sha256(original).digest(), tasks=spans_of(jobs), follows=follows, signed_at=now_at, limits=limits
    )
    statement = sign_statement(AMENDMENT_DOMAIN, msgspec.msgpack.encode(body), chain_der, key)
    return AMENDED + msgspec.msgpack.encode((original, statement))


def original_of(record: bytes) -> bytes:
    """Return a record without its amendment; raises BadSubmission."""
    return _split(record)[0]


def peek_spec(record: bytes) -> JobSpec:
    """Read the spec of a record *without* checking who signed it; raises BadSubmission or BadSpec."""
    original, amendment = _split(record)
    spec = _spec(_open(original)[1])
    return amended(spec, _open_amendment(amendment)[1].limits) if amendment else spec


def peek_chain(record: bytes) -> list[bytes]:
    """Return the submitter's certificates *without* checking them; raises BadSubmission."""
    return read_statement(original_of(record), what="submission", bytes_max=RECORD_BYTES_MAX, refuse=BadSubmission).chain


def peek_last_chain(record: bytes) -> list[bytes]:
    """As `peek_chain`, but of an amended record return the certificates of the amendment."""
    amendment = _split(record)[1]
    return _open_amendment(amendment)[0].chain if amendment else peek_chain(record)


def verify_signers(record: bytes, submitted_at: float, verify_chain: VerifyChain) -> None:
    """Judge the certificates of a verified record again. Raises what `verify_chain` raises."""
    verify_chain(peek_chain(record), submitted_at)
    if amendment := _split(record)[1]:
        statement, body = _open_amendment(amendment)
        verify_chain(statement.chain, body.signed_at)


def verify_submission(record: bytes, verify_chain: VerifyChain, stored_at: float = 0.0) -> Submission:
    """Check that the user named in the spec, in the VO named in it, signed exactly this spec; a job only a child within its own limits.

    The manager gives `stored_at`, when the record reached the VO's log: the chain must have been valid then, too. The signer chooses `submitted_at`,
    so without this check old keys could sign for ever, and a node could hand in again any record that it once saw.

    Raises:
        BadSubmission, BadSpec or what `verify_chain` raises; the line says what is wrong. Definite: nothing was done.
    """
    if record.startswith(AMENDED):
        return _verify_amended(record, verify_chain, stored_at)
    opened, wire = _open(record)
    spec = _spec(wire)
    caller = _signer(opened, spec.submitted_at, verify_chain, stored_at)
    _check_may_submit(spec, caller)
    check_signature(opened, DOMAIN, what="submission", refuse=BadSubmission)
    return Submission(spec, caller, record)


def _verify_amended(record: bytes, verify_chain: VerifyChain, stored_at: float) -> Submission:
    original, signed = _split(record)
    submission, (statement, amendment) = verify_submission(original, verify_chain), _open_amendment(signed)
    signer = _signer(statement, amendment.signed_at, verify_chain, stored_at)
    check_signature(statement, AMENDMENT_DOMAIN, what="amendment", refuse=BadSubmission)
    if amendment.digest != hashlib.sha256(original).digest():
        raise BadSubmission("the amendment was signed for another submission")
    spec = amended(submission.spec, amendment.limits)
    _check_may_submit(spec, signer)
    _check_may_submit(spec, submission.caller)
    return Submission(spec, submission.caller, record, amendment=amendment)


def _signer(statement: Statement, signed_at: float, verify_chain: VerifyChain, stored_at: float) -> Caller:
    caller = verify_chain(statement.chain, signed_at)
    if stored_at - SKEW_S > signed_at:
        verify_chain(statement.chain, stored_at - SKEW_S)
    return caller


def _check_may_submit(spec: JobSpec, caller: Caller) -> None:
    if caller.kind != "user" or (caller.vo, caller.name) != (spec.vo, spec.user):
        raise BadSubmission(f"{caller.name}@{caller.vo} signed a job of {spec.user}@{spec.vo}")
    if why := why_no_child(spec, caller) if caller.job else why_beyond_token(spec, bounds_of(caller)):
        raise BadSubmission(why)


def digest_of(record: bytes) -> str:
    """Return what identifies a submission, whatever its amendment. A job's id does not: it can be used again once it is forgotten."""
    return hashlib.sha256(_split(record)[0]).hexdigest()


def _split(record: bytes) -> tuple[bytes, bytes]:
    """Return the original record, and the statement of its amendment or b""."""
    if not record.startswith(AMENDED):
        return record, b""
    try:
        original, amendment = msgspec.msgpack.decode(record[len(AMENDED) :], type=tuple[bytes, bytes])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadSubmission("the amendment cannot be read") from error
    if not amendment or original.startswith(AMENDED):
        raise BadSubmission("an amended record has one submission and one amendment")
    return original, amendment


def _open_amendment(signed: bytes) -> tuple[Statement, Amendment]:
    statement = read_statement(signed, what="amendment", bytes_max=AMENDMENT_BYTES_MAX, refuse=BadSubmission)
    try:
        return statement, msgspec.msgpack.decode(statement.body, type=Amendment)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadSubmission("the amendment cannot be read") from error


def _spec(wire: Any) -> JobSpec:
    spec = from_wire(wire)
    if spec.course is None:
        return spec
    return msgspec.structs.replace(spec, node=spec.course.node, course=msgspec.structs.replace(spec.course, node=None))


def _open(record: bytes) -> tuple[Statement, Any]:
    """Return the statement and its decoded, unchecked spec."""
    statement = read_statement(record, what="submission", bytes_max=RECORD_BYTES_MAX, refuse=BadSubmission)
    try:
        return statement, msgspec.msgpack.decode(statement.body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadSubmission("the submission cannot be read") from error


def reason_of(error: XosError) -> str:
    """Return the one line for a log row of why a submission was turned away."""
    return error.line()[:300]
