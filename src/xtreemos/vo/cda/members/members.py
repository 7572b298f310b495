"""CDA methods of membership: invite, accept, password, list, roles, suspend, restore, remove.

An invitation works once because acceptance moves the user from `invited` to `active` by compare-and-set; the token's record is only
the proof. Removal leaves a tombstone: a name, and the uids and files that hang on it, never pass to another person. Only the name of
an invitation that nobody has accepted becomes free again.
"""

from __future__ import annotations

import hmac
import itertools
from typing import Annotated, Any, Final

import msgspec

from xtreemos import names
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import RevisionMismatch
from xtreemos.vo.cda.core import personal_grants, token_makers
from xtreemos.vo.cda.core.authentication import ROBOT
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.overdue_end_dates import check_renewed
from xtreemos.vo.cda.core.passwords import check_new
from xtreemos.vo.cda.core.sessions import NoParams, Sessions
from xtreemos.vo.cda.mail import texts
from xtreemos.vo.cda.mail.model import WEBHOOK
from xtreemos.vo.cda.mail.outbox import Outbox
from xtreemos.vo.cda.members import personal_data
from xtreemos.vo.cda.members.vo_closure import check_open
from xtreemos.vo.errors import (
    AlreadyThere,
    ApplicationPending,
    ApplicationRejected,
    BadToken,
    LoginRefused,
    NoSuchMember,
    NotAllowed,
)
from xtreemos.vo.model import GROUPS_MAX, INVITE_S, USER_ROLES, Application, EndDates, Person, PublicUser, TokenRecord, User
from xtreemos.vo.pki.tokens import Token, holds, make_token, secret_hash
from xtreemos.vo.records.person_text import split_contact

_BAD_TOKEN = "this token is not valid (any more)"  # noqa: S105  # a message, not a secret
PAGE_MAX: Final = 1000


class MembersParams(msgspec.Struct, forbid_unknown_fields=True):
    """At most `limit` members (nil: all) whose names sort behind `after`, that fit `match` and are in `group`."""

    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=PAGE_MAX)] | None = None
    match: str = ""
    group: str = ""


class InviteParams(msgspec.Struct, forbid_unknown_fields=True):
    """`again` makes a new token for somebody who is invited already, or who forgot the password; earlier tokens are void."""

    user: str
    roles: list[str] = msgspec.field(default_factory=lambda: ["member"])
    again: bool = False
    person: personal_data.Details | None = None
    groups: list[str] = []
    until: Annotated[int, msgspec.Meta(le=1 << 37)] | None = None
    """`groups` and `until` are for a new member. They are in place before the token exists."""
    send: bool | None = None
    """Whether the token is mailed. Nil: only for an account that was never used, since a thief may have the mailbox, too."""
    announce: Annotated[int, msgspec.Meta(ge=0)] = 1
    """How many new members the webhook is told of. A roster gives its total with the first invitation, and 0 with the others."""


class AcceptParams(msgspec.Struct, forbid_unknown_fields=True):
    """`id` and `secret` out of the token's text."""

    id: str
    secret: bytes
    password: str


class PasswordParams(msgspec.Struct, forbid_unknown_fields=True):
    """Old and new password of the caller."""

    old: str
    new: str


class UserParams(msgspec.Struct, forbid_unknown_fields=True):
    """A user by name."""

    user: str


class GroupsParams(msgspec.Struct, forbid_unknown_fields=True):
    """The groups that a user is in from now on."""

    user: str
    groups: list[str]


class GroupChangeParams(msgspec.Struct, forbid_unknown_fields=True):
    """The groups that a user enters, and those that the user leaves."""

    user: str
    add: list[str] = []
    remove: list[str] = []


class RolesParams(msgspec.Struct, forbid_unknown_fields=True):
    """The roles that a user has from now on."""

    user: str
    roles: list[str]


class Members:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self.desk = desk
        self.sessions = Sessions(desk)

    async def invite(self, caller: Caller, params: InviteParams) -> dict[str, Any]:
        """Enter a user and make the one-time token for it; answers `{user, token, expires_at, active, mailed}`.

        An active member (`active`) works on, with the old password, until the new token is used: a user who only lost a token must not lose programs.
        Somebody else in the account is what `suspend` is for.
        """
        desk, now = self.desk, self.desk.now()
        user, roles = names.check_user(params.user), check_roles(params.roles)
        _check_extras(params, now)
        groups = await self.usable_groups(params.groups)
        await desk.roster.refresh()
        if desk.roster.has_tag(user) or user in groups:
            hint = "choose another name: a user has a group of that name, too"
            raise AlreadyThere(
                f"VO {desk.vo} has a group {user}", "for a class: xos vo invite --from FILE --again" if params.again else hint
            )
        if (known := desk.roster.records.get(user)) is None or known.state == "removed":
            await check_open(desk)
        elif known.state == "suspended" and params.again:
            await check_renewed(desk, user)
        token = make_token("invite", vo=desk.vo, endpoints=desk.endpoints, ca=desk.keys.secrets.root_sha256, rng=desk.rng)
        before: list[User | None] = []

        def enter(old: User | None) -> User:
            before[:] = [old]
            if old is None or (old.state == "removed" and old.is_unused):
                return User(
                    name=user,
                    state="invited",
                    roles=roles,
                    groups=groups,
                    created_at=now,
                    invited_by=str(caller),
                    token=token.id,
                    is_unused=True,
                )
            if old.state == "removed":
                raise AlreadyThere(f"the name {user} belonged to somebody else", "choose another one")
            if not params.again:
                raise AlreadyThere(f"{user} is in VO {desk.vo} already", "add --again for a new token")
            if old.state == "active":
                return msgspec.structs.replace(old, token=token.id)
            return msgspec.structs.replace(old, state="invited", password="", token=token.id)

        entered = await desk.registry.users.change(user, enter)
        await self._warn_of_reset(caller, entered)
        if params.until:
            await desk.registry.end_dates.put(user, EndDates(user=user, member_until=params.until))
        if params.person:
            await personal_data.write(desk, entered, params.person)
        was = before[0]
        if was is not None and was.state in ("suspended", "removed"):  # what was issued before stays void, what comes now is not
            await self._tell(user)
            await self._end_all(user, str(caller))
        is_active = was is not None and was.state == "active"
        by_mail = entered.is_unused and not is_active if params.send is None else params.send
        mailed = by_mail and caller.kind == "user" and await Outbox(desk).reaches(user, "invitation")  # never root's rescue
        record = TokenRecord(
            kind="invite",
            secret_sha256=secret_hash(token.secret),
            expires_at=now + INVITE_S,
            made_by=str(caller),
            is_mailed=mailed,
            user=user,
            roles=roles,
        )
        await desk.registry.tokens.create(token.id, record, ttl_s=INVITE_S)
        if caller.kind == "user":
            await self._send(token, record, announce=params.announce if entered.is_unused else 1)
        return {"user": user, "token": token.text(), "expires_at": record.expires_at, "active": is_active, "mailed": mailed}

    async def _warn_of_reset(self, caller: Caller, user: User) -> None:
        """Queue the notice to the owner of a used account. Call it before the token exists, and before the address is replaced."""
        desk = self.desk
        if user.has_been_used and (address := (await personal_data.read(desk, user.name)).mail):
            await Outbox(desk).add(user.name, texts.reset(desk.vo, user.name, by=str(caller), to=address))

    async def _send(self, token: Token, record: TokenRecord, *, announce: int) -> None:
        """Queue the messages about an invitation."""
        outbox = Outbox(self.desk)
        if announce:
            await outbox.add(WEBHOOK, texts.invited(record.user, announce))
        if record.is_mailed:
            dates, console = await self.desk.registry.end_dates.get(record.user), (await outbox.settings()).console
            until = min(filter(None, (record.expires_at, dates.record.member_until if dates else 0)))
            mail = texts.invitation(token.vo, record.user, token=token.text(), expires_at=until, console=console)
            await outbox.add(record.user, mail, token=token.id)

    async def enter_applicant(self, caller: Caller, application: Application) -> None:
        """Enter an invited user for an application that is being approved. It can be repeated. Raises AlreadyThere."""
        desk, name, hint = self.desk, application.approved_as, "approve it under another name, with --as"
        groups = (application.group,) if application.group else ()
        await desk.roster.refresh()
        if desk.roster.has_tag(name) or name in groups:
            raise AlreadyThere(f"VO {desk.vo} has a group {name}", hint)
        if application.group in desk.roster.records:
            raise AlreadyThere(f"the form's group {application.group} is now the name of a user", "reject the application")
        new = User(
            name=name,
            state="invited",
            groups=groups,
            created_at=desk.now(),
            invited_by=str(caller),
            token=application.id,
            is_unused=True,
        )

        def enter(old: User | None) -> User:
            if old is None or (old.state == "removed" and old.is_unused):
                return new
            if old.token != application.id:
                raise AlreadyThere(f"the name {name} is taken in VO {desk.vo}", hint)
            return old

        entered, (real_name, mail) = await desk.registry.users.change(name, enter), split_contact(application.contact)
        details = personal_data.Details(name=real_name, mail=mail, origin=f"application by form {application.form}")
        await personal_data.write(desk, entered, details, is_unverified=True)
        if await desk.registry.is_barred(name):  # a removed invitation had the name
            await self._end_all(name, str(caller))

    async def accept(self, caller: Caller, params: AcceptParams) -> dict[str, Any]:
        """Set the password of an invited user; answers `{user, vo, ended}`. The token works once. `ended`: sessions that were opened with the old password."""
        desk = self.desk
        held = await desk.registry.tokens.get(check_token_id(params.id))
        if held is None:
            await self._refuse_applicant(params)
        if held is None or not holds(held.record, kind="invite", secret=params.secret, now=desk.now()):
            raise BadToken(_BAD_TOKEN, "ask who invited you for a new one")
        name = held.record.user
        user = await desk.registry.users.get(name)
        if user is None or not is_awaited(user.record, params.id) or not await token_makers.is_backed(desk, held.record):
            raise BadToken(_BAD_TOKEN, "ask who invited you for a new one")
        if (
            user.record.is_unused and user.record.state != "active" and "admin" not in user.record.roles
        ):  # one may be needed to reopen it
            await check_open(desk)
        check_new(params.password, name)
        password = await desk.passwords.hash(params.password)
        try:
            # Consuming comes first: of two who hold the token one wins here. A crash in between costs a new invitation, never a second use.
            await desk.registry.tokens.delete(params.id, held)
        except RevisionMismatch as error:
            raise BadToken(_BAD_TOKEN, "ask who invited you for a new one") from error

        def activate(old: User | None) -> User:
            if old is None or not is_awaited(old, params.id):
                raise BadToken(_BAD_TOKEN, "ask who invited you for a new one")
            return msgspec.structs.replace(old, state="active", password=password, token="", is_unused=False)

        await desk.registry.users.change(name, activate)
        await self._tell(name)
        desk.user_attempts.succeeded(name, clear=True)
        return {"user": name, "vo": desk.vo, **await self._end_others(name, "", str(caller))}

    async def _refuse_applicant(self, params: AcceptParams) -> None:
        """Tell the holder of an application's token why it is no invitation."""
        registry = self.desk.registry
        held = await registry.applications.get(params.id) or await registry.rejected.get(params.id)
        if held is None or not hmac.compare_digest(held.record.secret_sha256, secret_hash(params.secret)):
            return
        if held.record.answer:
            raise ApplicationRejected(f"your application was rejected: {held.record.answer}")
        raise ApplicationPending("your application has not been decided yet", "try again later")

    async def set_password(self, caller: Caller, params: PasswordParams) -> dict[str, Any]:
        """Change the caller's own password; every other session of the user ends. Answers `{ended, personal_nodes?}`: their count, and the nodes that ended with them."""
        desk, clock = self.desk, self.desk.clock()
        check_new(params.new, caller.name)
        desk.user_attempts.begin(caller.name, clock)
        held = await desk.registry.users.get(caller.name)
        if held is None or not await desk.passwords.verify(held.record.password, params.old):
            raise LoginRefused("the old password is wrong")
        desk.user_attempts.succeeded(caller.name, clear=True)
        password = await desk.passwords.hash(params.new, replaces=held.record.password)

        def set_it(user: User | None) -> User:
            if user is None or user.state != "active" or user.password != held.record.password:
                raise LoginRefused("the account changed meanwhile", "log in again")
            return msgspec.structs.replace(user, password=password, token="")

        await desk.registry.users.change(caller.name, set_it)
        return await self._end_others(caller.name, caller.sid, str(caller))

    async def _end_others(self, name: str, own: str, who: str) -> dict[str, Any]:
        """End the sessions of who has a new password, but for their `own`, and their personal nodes; return the answer's fields."""
        others = [sid for sid in await self.desk.registry.sessions(name).names() if sid != own]
        for sid in others:
            await self.sessions.end(name, sid, who)
        if others or own:
            await self.desk.publish_account()
        return {"ended": len(others), **await personal_grants.end_of_other_logins(self.desk, name, who, own)}

    async def members(self, caller: Caller, params: MembersParams) -> dict[str, Any]:
        """Answer `{members: [{user, state, roles, groups}]}`, sorted by name; removed ones are left out. A full page may have a next one. Administrators also get and search `name, mail, number, origin`, and get the flags of `member`."""
        desk, match = self.desk, params.match.casefold()
        await desk.roster.refresh()
        if is_admin := caller.kind != "node" and await desk.administers(caller):
            await desk.people.refresh()

        def row_of(user: User) -> dict[str, Any] | None:
            if user.state == "removed" or (params.group and params.group not in user.groups):
                return None
            person = personal_data.person_of(user, desk.people.records.get(user.name))
            details, marks = (personal_data.row_of(person), personal_data.marks_of(user, person)) if is_admin else ({}, {})
            if not any(match in text.casefold() for text in (user.name, *details.values())):
                return None
            return {
                "user": user.name,
                "state": user.state,
                "roles": list(user.roles),
                "groups": list(user.groups),
                **details,
                **marks,
            }

        return {"members": list(itertools.islice(filter(None, map(row_of, desk.roster.after(params.after))), params.limit))}

    async def member(self, caller: Caller, params: UserParams) -> dict[str, Any]:
        """Answer `{user, state, roles, groups, is_robot, manages, member_until, admin_until, ended_at, name, mail, number, origin, gets_mail, gets_posts, is_unverified?, is_lapsed?, needs_invitation?}` of the caller, or for an administrator of any member."""
        registry, name = self.desk.registry, names.check_user(params.user)
        if name != caller.name and not await self.desk.administers(caller):
            raise NotAllowed(f"{caller} is not an administrator of VO {self.desk.vo}")
        user, dates, manager = await self._held(name), await registry.end_dates.get(name), await registry.managers.get(name)
        person = await personal_data.read(self.desk, name)
        return msgspec.structs.asdict(dates.record if dates else EndDates(user=name)) | {
            "state": user.state,
            "roles": list(user.roles),
            "groups": list(user.groups),
            "is_robot": user.password == ROBOT,
            "manages": list(manager.record.groups) if manager else [],
            **personal_data.row_of(person),
            **personal_data.marks_of(user, person),
            "gets_mail": await Outbox(self.desk).reaches(name, "job"),
            "gets_posts": (await Outbox(self.desk).settings()).has_only_webhook,
        }

    async def member_sessions(self, _caller: Caller, params: UserParams) -> dict[str, Any]:
        """Answer as `sessions`, for any member."""
        name = (await self._held(names.check_user(params.user))).name
        return await self.sessions.sessions(Caller("user", vo=self.desk.vo, name=name), NoParams())

    async def suspend(self, caller: Caller, params: UserParams) -> dict[str, Any]:
        """Stop a user at once: no log-in, no renewal, every credential void. Answers `{user, state, needs_invitation?, revoked_tokens?}`."""
        if names.check_user(params.user) == caller.name:
            raise NotAllowed("you cannot suspend yourself", "another administrator can")
        return await self._set_state(caller, params.user, "suspended", revoke=True)

    async def restore(self, caller: Caller, params: UserParams) -> dict[str, Any]:
        """Let a suspended user log in again; old credentials stay void. Answers `{user, state}`."""
        await check_renewed(self.desk, names.check_user(params.user))
        return await self._set_state(caller, params.user, "active", revoke=False)

    async def remove(self, caller: Caller, params: UserParams) -> dict[str, Any]:
        """End a membership for good. Answers `{user, state, revoked_tokens?}`."""
        if names.check_user(params.user) == caller.name:
            raise NotAllowed("you cannot remove yourself", "another administrator can")
        answer = await self._set_state(caller, params.user, "removed", revoke=True)
        await self.desk.registry.end_dates.delete(params.user)
        if (held := await self.desk.registry.users.get(params.user)) and held.record.state == "removed" and held.record.is_unused:
            await self.desk.registry.people.delete(params.user)
        return answer

    async def set_roles(self, caller: Caller, params: RolesParams) -> dict[str, Any]:
        """Give a user other roles; if any is taken away, sessions, jobs and open tokens end. Answers `{user, roles, ended, revoked_tokens?}`."""
        name, roles = names.check_user(params.user), check_roles(params.roles)
        held = await self._held(name)
        if name == caller.name and "admin" not in roles:
            raise NotAllowed("you cannot take the role admin from yourself", "another administrator can")
        if held.password == ROBOT and "admin" in roles:
            raise NotAllowed(f"{name} is a robot, and robots cannot be administrators")

        def decide(user: User | None) -> User:
            return msgspec.structs.replace(user or held, roles=roles)

        await self.desk.registry.users.change(name, decide)
        told = await self.desk.registry.public_users.get(name)  # it still has the old roles if an earlier call was cut short
        has_lost = not {*held.roles, *(told.record.roles if told else ())} <= set(roles)
        revoked = await self._end_all(name, str(caller)) if has_lost else {}
        await self._tell(name)
        await self._ask_rules_again()
        return {"user": name, "roles": list(roles), "ended": has_lost, **revoked}

    async def set_groups(self, _caller: Caller, params: GroupsParams) -> dict[str, Any]:
        """Put a user into these groups and no others: what they may do there is said by policies. Answers `{user, groups}`."""
        held = await self._held(name := names.check_user(params.user))
        groups = await self.usable_groups(params.groups)

        def decide(user: User | None) -> User:
            return msgspec.structs.replace(user or held, groups=groups)

        await self.desk.registry.users.change(name, decide)
        await self._tell(name)
        await self._ask_rules_again()
        return {"user": name, "groups": list(groups)}

    async def change_groups(self, _caller: Caller, params: GroupChangeParams) -> dict[str, Any]:
        """Put a user into some groups and take them out of others, without undoing a simultaneous change. Answers `{user, groups}`."""
        held = await self._held(name := names.check_user(params.user))
        added, removed = set(await self.usable_groups(params.add)), set(check_groups(params.remove))
        if both := added & removed:
            raise UsageError(f"group {min(both)} is both added and removed", "name it once")

        def decide(user: User | None) -> User:
            groups = check_groups([*({*(user or held).groups, *added} - removed)])
            return msgspec.structs.replace(user or held, groups=groups)

        changed = await self.desk.registry.users.change(name, decide)
        await self._tell(name)
        await self._ask_rules_again()
        return {"user": name, "groups": list(changed.groups)}

    async def usable_groups(self, wanted: list[str]) -> tuple[str, ...]:
        """Return `check_groups` of these. Raises AlreadyThere if one is named like a user."""
        for group in (groups := check_groups(wanted)):
            if await self.desk.registry.users.get(group) is not None:
                raise AlreadyThere(
                    f"VO {self.desk.vo} has, or had, a user {group}", "choose another name: a user has a group of that name, too"
                )
        return groups

    async def _ask_rules_again(self) -> None:
        """A user's roles or groups are others: if the VO has rules, they may say something else of its topics."""
        held = await self.desk.registry.rules.get("vo")
        if held is not None and held.record.text.strip():
            await self.desk.void_topics()

    async def _held(self, name: str) -> User:
        held = await self.desk.registry.users.get(name)
        if held is None or held.record.state == "removed":
            raise NoSuchMember(f"VO {self.desk.vo} has no user {name}", "see `xos vo members`")
        return held.record

    async def _set_state(self, caller: Caller, user: str, state: Any, *, revoke: bool) -> dict[str, Any]:
        name = names.check_user(user)
        if (await self._held(name)).state == "suspended" and not revoke:  # an earlier release or a crash may have left some
            await self.sessions.revoke_tokens_of(name, str(caller))

        def decide(old: User | None) -> User:
            if old is None or (old.state == "removed" and state != "removed"):
                raise NoSuchMember(f"VO {self.desk.vo} has no user {name}", "see `xos vo members`")
            if state == "active" and not old.password:
                raise NotAllowed(f"{name} has not accepted the invitation yet", f"make a new one: xos vo invite {name} --again")
            password, is_unused = "" if state == "removed" else old.password, old.is_unused and old.state != "active"
            return msgspec.structs.replace(old, state=state, password=password, token="", is_unused=is_unused)

        changed = await self.desk.registry.users.change(name, decide)
        revoked = await self._end_all(name, str(caller), standing=True) if revoke else {}
        if not revoke:
            await self.desk.revoke_user(name, str(caller), standing=False)
        await self._tell(name)
        return {"user": name, "state": state, **personal_data.marks_of(changed, Person()), **revoked}

    async def _end_all(self, name: str, who: str, *, standing: bool = False) -> dict[str, int]:
        """Void everything that was issued to a user up to now, in all three dialects; return `{revoked_tokens}` if the user had made any."""
        await self.desk.revoke_user(name, who, standing=standing)
        count = await self.sessions.disconnect(name, who)
        return {"revoked_tokens": count} if count else {}

    async def _tell(self, name: str) -> None:
        """Make the public half follow the deciding one; looks again afterwards, since another CDA may be telling too."""
        registry = self.desk.registry
        held = await registry.users.get(name)
        while held is not None:
            user = held.record
            if user.state in {"active", "suspended"}:
                await registry.public_users.put(name, PublicUser(name=name, state=user.state, roles=user.roles, groups=user.groups))
            else:
                await registry.public_users.delete(name)
            held = await registry.users.get(name)
            if held is not None and held.record == user:
                return


def _check_extras(params: InviteParams, now: int) -> None:
    if params.person:
        params.person.checked()
    if params.again and (params.groups or params.until):
        raise UsageError("a new token does not change groups or end dates", "use `xos vo group` and `xos vo until`")
    if params.until is not None and params.until <= now:
        raise UsageError("that end date is in the past")


def _invited(params: InviteParams, _answer: Any) -> dict[str, str]:
    given = {"groups": ",".join(params.groups), "until": texts.utc(params.until) if params.until else ""}
    return {name: value for name, value in given.items() if value}


def is_awaited(user: User, token: str) -> bool:
    """Tell whether an invitation is the last one that was made for a user, and not used yet. A suspended one has none: it may be in wrong hands."""
    return (user.state == "invited" and user.token in ("", token)) or (user.state == "active" and user.token == token)


def check_groups(groups: list[str]) -> tuple[str, ...]:
    """Return groups sorted and once each. Raises BadName, NotAllowed for too many."""
    if len(groups) > GROUPS_MAX:
        raise NotAllowed(f"a user is in {GROUPS_MAX} groups at most")
    return tuple(sorted({names.check_group(group) for group in groups}))


def _resulting_groups(_params: GroupChangeParams, answer: dict[str, Any]) -> dict[str, str]:
    """Return the audit's detail of a change, in the form that `set_groups` has."""
    return {"set": ",".join(answer["groups"])}


def check_roles(roles: list[str]) -> tuple[str, ...]:
    """Return roles sorted and once each; raises NotAllowed for one that a user cannot have."""
    if not roles or not set(roles) <= USER_ROLES:
        raise NotAllowed(f"roles of users are {', '.join(sorted(USER_ROLES))}")
    return tuple(sorted(set(roles)))


def check_token_id(text: str) -> str:
    """A token id becomes part of a registry key, so it must be hexadecimal and nothing else."""
    if len(text) != 16 or not set(text) <= set("0123456789abcdef"):
        raise BadToken(_BAD_TOKEN, "copy the whole word that starts with xos1.")
    return text


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    members = Members(desk)
    admin, user = kinds("user", "local"), kinds("user")
    reader = kinds("user", "node", "local")
    return {
        "invite": Method(admin, InviteParams, members.invite, admin=True, detail=_invited),
        "accept": Method(
            kinds("anonymous"), AcceptParams, members.accept, detail=lambda _params, answer: {"subject": answer["user"]}
        ),
        "set_password": Method(user, PasswordParams, members.set_password),
        "members": Method(reader, MembersParams, members.members, audited=False),
        "member": Method(kinds("user", "local"), UserParams, members.member, audited=False),
        "member_sessions": Method(admin, UserParams, members.member_sessions, admin=True, audited=False),
        "suspend": Method(admin, UserParams, members.suspend, admin=True),
        "restore": Method(admin, UserParams, members.restore, admin=True),
        "remove": Method(admin, UserParams, members.remove, admin=True),
        "set_roles": Method(admin, RolesParams, members.set_roles, admin=True),
        "set_groups": Method(admin, GroupsParams, members.set_groups, admin=True),
        "change_groups": Method(admin, GroupChangeParams, members.change_groups, admin=True, detail=_resulting_groups),
    }
