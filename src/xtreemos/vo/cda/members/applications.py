"""The CDA's methods for membership applications: forms with a public link, applications by these forms, and members' decisions.

An applicant gets a token that is worthless until the approval registers it as an ordinary invitation. So no applicant's password
is stored, and no secret has to be sent to the applicant afterwards. Applicants do not learn which names are taken: the approver
chooses another name if necessary.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from xtreemos import names
from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.vo.audit.search import printable
from xtreemos.vo.cda.core import token_makers
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.passwords import Attempts
from xtreemos.vo.cda.core.sessions import NoParams
from xtreemos.vo.cda.mail import texts
from xtreemos.vo.cda.mail.outbox import Outbox
from xtreemos.vo.cda.members import personal_data
from xtreemos.vo.cda.members.members import PAGE_MAX, Members, check_groups, check_token_id
from xtreemos.vo.errors import AlreadyThere, BadToken, NoSuchMember, NotAllowed, TooManyAttempts
from xtreemos.vo.model import Application, EndDates, Form, Manager, TokenRecord
from xtreemos.vo.pki.tokens import Token, make_token, secret_hash
from xtreemos.vo.records.person_text import split_contact
from xtreemos.vo.registry.store import Held

APPLICATION_S: Final = 30 * 86400
"""An application waits this long for its decision, and the decision as long for the applicant."""
FORMS_MAX: Final = 32
WAITING_MAX: Final = 100
"""Applications of one form that wait at once."""
FREE_APPLICATIONS: Final = 30
"""Of one address, such as a classroom's router, before it has to pause between them."""
TERMS_CHARS_MAX: Final = 16_000

Line = Annotated[str, msgspec.Meta(min_length=1, max_length=300)]


class FormParams(msgspec.Struct, forbid_unknown_fields=True):
    """See `model.Form`."""

    terms: Annotated[str, msgspec.Meta(max_length=TERMS_CHARS_MAX)] = ""
    group: str = ""
    member_s: Annotated[int, msgspec.Meta(ge=0, le=100 * 365 * 86400)] = 0


class IdParams(msgspec.Struct, forbid_unknown_fields=True):
    """A form by its id."""

    id: str


class LinkParams(msgspec.Struct, forbid_unknown_fields=True):
    """`id` and `secret` out of the link's text."""

    id: str
    secret: bytes


class ApplyParams(LinkParams, forbid_unknown_fields=True):
    """The name that the applicant wants, how to reach them, why they apply, and the SHA-256 of the terms that they accept."""

    user: str
    contact: Line
    reason: Line
    terms_sha256: str


class ApproveParams(msgspec.Struct, forbid_unknown_fields=True):
    """An application by its id; `user` replaces the name that it asks for."""

    id: str
    user: str = ""


class RejectParams(msgspec.Struct, forbid_unknown_fields=True):
    """An application by its id, and the reason that the applicant is told."""

    id: str
    reason: Line


class ManagerParams(msgspec.Struct, forbid_unknown_fields=True):
    """The groups that a member manages from now on; nil changes nothing."""

    user: str
    groups: list[str] | None = None


def digest_of(terms: str) -> str:
    """Return the SHA-256 by which an applicant accepts terms of use."""
    return hashlib.sha256(terms.encode()).hexdigest()


async def waiting_for(desk: CdaContext, caller: Caller) -> list[Application] | None:
    """Return the applications that the caller may decide, oldest first; None if the caller decides none at all."""
    groups = await _managed_by(desk, caller)
    if groups is not None and not groups:
        return None
    found = [one for one in await desk.registry.applications.all() if groups is None or one.group in groups]
    return sorted(found, key=lambda one: one.applied_at)


async def _managed_by(desk: CdaContext, caller: Caller) -> tuple[str, ...] | None:
    """Return the groups whose applications the caller decides; None: all applications."""
    if await desk.administers(caller):
        return None
    held = await desk.registry.managers.get(caller.name)
    return held.record.groups if held is not None and await desk.logged_in(caller) else ()


class Forms:
    """The handlers for administrators and for strangers."""

    def __init__(self, desk: CdaContext) -> None:
        self.desk = desk
        self._attempts = Attempts(free=FREE_APPLICATIONS)
        self._turn = asyncio.Lock()

    def _row(self, form: Form) -> dict[str, Any]:
        desk = self.desk
        link = Token(
            kind="apply", vo=desk.vo, id=form.id, secret=form.secret, endpoints=desk.endpoints, ca=desk.keys.secrets.root_sha256
        )
        return {
            "id": form.id,
            "link": link.text(),
            "group": form.group,
            "member_s": form.member_s,
            "terms_sha256": digest_of(form.terms),
        }

    async def add_form(self, _caller: Caller, params: FormParams) -> dict[str, Any]:
        """Open the VO for applications. Answers `{id, link, group, member_s, terms_sha256}`."""
        desk = self.desk
        if params.group and await desk.registry.users.get(names.check_group(params.group)) is not None:
            raise AlreadyThere(f"VO {desk.vo} has, or had, a user {params.group}", "choose another name for the group")
        if len(await desk.registry.forms.names()) >= FORMS_MAX:
            raise NotAllowed(f"a VO has at most {FORMS_MAX} forms", "remove one: xos vo form remove ID")
        form = Form(id=desk.rng(8).hex(), secret=desk.rng(16), terms=params.terms, group=params.group, member_s=params.member_s)
        await desk.registry.forms.create(form.id, form)
        return self._row(form)

    async def forms(self, _caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{forms}`, each as `add_form` does."""
        return {"forms": [self._row(form) for form in await self.desk.registry.forms.all()]}

    async def remove_form(self, _caller: Caller, params: IdParams) -> dict[str, Any]:
        """Make a link invalid. Applications that were made with it can still be decided. Answers `{id}`."""
        if params.id not in await self.desk.registry.forms.names():
            raise NotFound(f"VO {self.desk.vo} has no form {printable(params.id[:32])}", "see `xos vo form list`")
        await self.desk.registry.forms.delete(params.id)
        return {"id": params.id}

    async def _form_of(self, params: LinkParams) -> Form:
        held = await self.desk.registry.forms.get(check_token_id(params.id))
        if held is None or not hmac.compare_digest(held.record.secret, params.secret):
            raise BadToken("this link is not valid (any more)", "ask the VO for a new one")
        return held.record

    async def read_form(self, _caller: Caller, params: LinkParams) -> dict[str, Any]:
        """Answer the holder of a link `{terms, group, member_s}`."""
        form = await self._form_of(params)
        return {"terms": form.terms, "group": form.group, "member_s": form.member_s}

    async def apply(self, caller: Caller, params: ApplyParams) -> dict[str, Any]:
        """Ask for membership. Answers `{id, token, expires_at}`; the token is for `accept`, once the application is approved."""
        desk, now = self.desk, self.desk.now()
        if wait_s := self._attempts.wait_s(caller.address, desk.clock()):
            raise TooManyAttempts("too many applications from this address", f"try again in {int(wait_s) + 1} s")
        self._attempts.begin(caller.address, desk.clock())
        form = await self._form_of(params)
        if params.terms_sha256 != digest_of(form.terms):
            raise NotAllowed("these are not the VO's terms of use", "read and accept them: xos vo apply LINK")
        token = make_token("invite", vo=desk.vo, endpoints=desk.endpoints, ca=desk.keys.secrets.root_sha256, rng=desk.rng)
        application = Application(
            id=token.id,
            secret_sha256=secret_hash(token.secret),
            form=form.id,
            user=names.check_user(params.user),
            contact=printable(params.contact),
            reason=printable(params.reason),
            address=caller.address,
            applied_at=now,
            terms_sha256=params.terms_sha256,
            group=form.group,
            member_s=form.member_s,
        )
        async with self._turn:  # or all who apply at once would count the same free place
            if sum(one.form == form.id for one in await desk.registry.applications.all()) >= WAITING_MAX:
                raise TryLater(f"{WAITING_MAX} applications are waiting already", "try again when some have been decided")
            await desk.registry.applications.create(token.id, application, ttl_s=APPLICATION_S)
        return {"id": token.id, "token": token.text(), "expires_at": now + APPLICATION_S}

    async def set_manager(self, _caller: Caller, params: ManagerParams) -> dict[str, Any]:
        """Let a member decide the applications for these groups and no others, whose open approvals end. Answers `{user, groups}`."""
        registry = self.desk.registry
        user = await registry.users.get(name := names.check_user(params.user))
        if user is None or user.record.state == "removed" or (params.groups and user.record.state != "active"):
            raise NoSuchMember(f"VO {self.desk.vo} has no active member {name}", "see `xos vo members`")
        if params.groups is not None:
            await registry.managers.put(name, Manager(groups=check_groups(params.groups)))
            for key, token in (await token_makers.made_by_member(self.desk, name)).items():
                if not await token_makers.is_backed(self.desk, token):
                    await registry.tokens.delete(key)
        held = await registry.managers.get(name)
        return {"user": name, "groups": list(held.record.groups) if held else []}


class Decisions:
    """The handlers for administrators and the managers of groups."""

    def __init__(self, desk: CdaContext) -> None:
        self.desk = desk
        self._members = Members(desk)

    async def applications(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{applications: [{id, user, contact, reason, group, address, applied_at, same_as?}], more}`: the oldest that the caller may decide. `same_as`, for administrators: a member with that mail address."""
        waiting = await waiting_for(self.desk, caller)
        if waiting is None:
            raise self._no_manager(caller)
        fields = ("id", "user", "contact", "reason", "group", "address", "applied_at")
        rows = [{name: getattr(one, name) for name in fields} for one in waiting[:PAGE_MAX]]  # all may not fit into a message
        if rows and await self.desk.administers(caller):
            users = {person.mail.lower(): user.name for user, person in await personal_data.everybody(self.desk) if person.mail}
            for row in rows:
                if other := users.get(split_contact(row["contact"])[1].lower()):
                    row["same_as"] = other
        return {"applications": rows, "more": len(waiting) - len(rows)}

    def _no_manager(self, caller: Caller) -> NotAllowed:
        return NotAllowed(f"{caller} is neither an administrator of VO {self.desk.vo} nor the manager of a group")

    async def _held(self, caller: Caller, wanted: str) -> Held[Application]:
        groups = await _managed_by(self.desk, caller)
        if groups == ():
            raise self._no_manager(caller)
        is_id = len(wanted) == 16 and set(wanted) <= set("0123456789abcdef")
        held = await self.desk.registry.applications.get(wanted) if is_id else None
        if held is None or (groups is not None and held.record.group not in groups):
            raise NotFound(f"no application {printable(wanted[:32])} waits for you", "see `xos vo applications`")
        return held

    async def approve(self, caller: Caller, params: ApproveParams) -> dict[str, Any]:
        """Turn an applicant's token into an invitation as a plain member, with the form's group and end date. Answers `{id, user, group, until, mailed}`."""
        registry, now = self.desk.registry, self.desk.now()
        held = await self._held(caller, params.id)
        name = names.check_user(params.user or held.record.approved_as or held.record.user)
        if held.record.approved_as not in ("", name):
            raise UsageError(f"this application is being approved as {held.record.approved_as}", "repeat the approval without --as")
        claimed = replace(held.record, approved_as=name)
        left_s = max(1, claimed.applied_at + APPLICATION_S - now)
        try:  # of two who decide at once, one wins here
            revision = await registry.applications.replace(params.id, held, claimed, left_s)
        except RevisionMismatch as error:
            raise TryLater("somebody else is deciding this application", "see `xos vo applications`") from error
        try:
            await self._members.enter_applicant(caller, claimed)
        except AlreadyThere:
            await registry.applications.replace(params.id, Held(claimed, revision), replace(claimed, approved_as=""), left_s)
            raise
        until = now + claimed.member_s if claimed.member_s else 0
        await registry.end_dates.put(name, EndDates(user=name, member_until=until))
        token = TokenRecord(
            kind="invite",
            secret_sha256=claimed.secret_sha256,
            expires_at=now + APPLICATION_S,
            made_by=str(caller),
            user=name,
            group=claimed.group,
        )
        with contextlib.suppress(KeyExists):  # an earlier approval was cut short behind this step
            await registry.tokens.create(params.id, token, ttl_s=APPLICATION_S)
        mailed = await Outbox(self.desk).add(name, texts.approval(self.desk.vo, name), key=params.id)
        await registry.applications.delete(params.id)
        return {"id": params.id, "user": name, "group": claimed.group, "until": until, "mailed": mailed}

    async def reject(self, caller: Caller, params: RejectParams) -> dict[str, Any]:
        """Refuse an application. The applicant reads the reason on trying the token. Answers `{id, user}`."""
        registry = self.desk.registry
        held = await self._held(caller, params.id)
        if held.record.approved_as:
            raise UsageError(
                "this application is being approved", f"repeat the approval, then: xos vo remove {held.record.approved_as}"
            )
        try:
            await registry.applications.delete(params.id, held)
        except RevisionMismatch as error:
            raise TryLater("somebody else is deciding this application", "see `xos vo applications`") from error
        answered = replace(held.record, answer=printable(params.reason), contact="", reason="", address="")
        await registry.rejected.create(params.id, answered, ttl_s=APPLICATION_S)
        if address := split_contact(held.record.contact)[1]:
            await Outbox(self.desk).add(held.record.user, texts.rejection(self.desk.vo, address), key=params.id)
        return {"id": params.id, "user": held.record.user}


def _form_added(params: FormParams, answer: dict[str, Any]) -> dict[str, str]:
    return {
        "subject": answer["id"],
        "set": f"group={params.group} member_s={params.member_s}",
        "terms_sha256": answer["terms_sha256"],
    }


def _applied(params: ApplyParams, answer: dict[str, Any]) -> dict[str, str]:
    return {"application": answer["id"], "form": params.id, "terms_sha256": params.terms_sha256}


def _decided(_params: Any, answer: dict[str, Any]) -> dict[str, str]:
    return {"subject": answer["user"], "application": answer["id"]} | ({"set": answer["group"]} if answer.get("group") else {})


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    forms, decisions = Forms(desk), Decisions(desk)
    anybody, member = kinds("anonymous"), kinds("user", "local")
    return {
        "add_form": Method(member, FormParams, forms.add_form, admin=True, detail=_form_added),
        "forms": Method(member, NoParams, forms.forms, admin=True, audited=False),
        "remove_form": Method(
            member, IdParams, forms.remove_form, admin=True, detail=lambda params, _answer: {"subject": params.id}
        ),
        "set_manager": Method(member, ManagerParams, forms.set_manager, admin=True),
        "read_form": Method(anybody, LinkParams, forms.read_form, audited=False),
        "apply": Method(anybody, ApplyParams, forms.apply, detail=_applied),
        "applications": Method(member, NoParams, decisions.applications, audited=False),
        "approve": Method(member, ApproveParams, decisions.approve, detail=_decided),
        "reject": Method(member, RejectParams, decisions.reject, detail=_decided),
    }
