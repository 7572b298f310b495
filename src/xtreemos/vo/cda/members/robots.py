"""The CDA's methods for robots: members without a password, such as CI or cron, that log in with tokens made by an administrator."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec

from xtreemos import names
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation import filescope, releases
from xtreemos.vo.cda.core.authentication import LISTED_S, ROBOT, RobotToken, robot_tokens, token_hash
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.sessions import NoParams, Sessions
from xtreemos.vo.cda.members.enrolment import enrol
from xtreemos.vo.cda.members.members import UserParams
from xtreemos.vo.errors import NoSuchMember
from xtreemos.vo.model import CREDENTIAL_S_MAX, SESSION_S_MAX
from xtreemos.vo.pki.certificate_limits import ACTIONS, Limits

LIFE_S: Final = 90 * 86400
LIFE_S_MAX: Final = 366 * 86400
LIFE_S_MIN: Final = 300
TOKENS_MAX: Final = 16
_LIMITS: Final = releases.Feature.TOKEN_LIMITS


class TokenParams(msgspec.Struct, forbid_unknown_fields=True):
    """A new token for the robot `user`, valid for `life_s`; each of its sessions lasts at most `session_s`.

    `files` and `allow` limit it to volumes, as `--files` names them, and to some of `certificate_limits.ACTIONS`.
    """

    user: str
    life_s: int = LIFE_S
    session_s: int = CREDENTIAL_S_MAX
    note: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f-\x9f]{0,80}\Z")] = ""
    files: str | None = None
    allow: list[str] | None = None


class RevokeParams(msgspec.Struct, forbid_unknown_fields=True):
    """A token of the robot `user`. With `keep_running`, the robot's sessions and jobs continue."""

    user: str
    id: str
    keep_running: bool = False


def _limits_of(params: TokenParams) -> Limits | None:
    """Return the limits that a new token is to have. Raises UsageError."""
    if params.files is None and params.allow is None:
        return None
    actions = {"run"} if params.allow is None else set(params.allow)
    if unknown := actions.difference(ACTIONS):
        raise UsageError(f"--allow: {min(unknown)[:40]!r} is no action of a token", f"choose from {', '.join(ACTIONS)}")
    if params.files is not None and (wider := actions - {"run"}):
        raise UsageError(f"--files does not go with the action {min(wider)}, which reaches other volumes", "make two tokens")
    if "forward" in actions and "login" not in actions:
        raise UsageError("the action forward needs the action login", "add it to --allow")
    return Limits(
        volumes=None if params.files is None else filescope.parse(params.files, params.user), actions=tuple(sorted(actions))
    )


def _shown(limits: Limits | None) -> dict[str, Any]:
    volumes, actions = (limits.volumes, limits.actions) if limits else (None, None)
    return {"files": None if volumes is None else filescope.text_of(volumes), "allow": None if actions is None else list(actions)}


class Robots:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self.desk = desk

    async def add_robot(self, caller: Caller, params: UserParams) -> dict[str, Any]:
        """Make a robot's account; answers `{user}`."""
        return {"user": (await enrol(self.desk, caller, params.user, ROBOT)).name}

    async def add_robot_token(self, caller: Caller, params: TokenParams) -> dict[str, Any]:
        """Make a token; answers `{user, id, token, expires_at, missing?}`, with the volumes of `files` that do not exist. The token is never shown again."""
        desk, shelf = self.desk, robot_tokens(self.desk, await self._robot(params.user))
        if not (LIFE_S_MIN <= params.life_s <= LIFE_S_MAX and LIFE_S_MIN <= params.session_s <= SESSION_S_MAX):
            raise UsageError("a token lasts from 5 minutes to 366 days, and a session from 5 minutes to 7 days", "")
        if sum(token.expires_at > desk.now() for token in await shelf.all()) >= TOKENS_MAX:
            raise UsageError(f"a robot has at most {TOKENS_MAX} tokens", "revoke one: xos vo robot revoke")
        limits, secret = _limits_of(params), desk.rng(32)
        if limits is not None and not releases.is_assured(await desk.registry.oldest_release(), _LIMITS):
            why = f"nodes before release {_LIMITS.since} refuse a token with limits, and VO {desk.vo} still admits them"
            raise UsageError(why, f"first: xos vo oldest-release {_LIMITS.since}")
        named = set(limits.volumes or ()) - {filescope.home_of(params.user)} if limits else set()  # the home comes by itself
        missing = [name for name in sorted(named) if await desk.registry.volume(name) is None]
        token = RobotToken(
            id=desk.rng(8).hex(),
            secret_sha256=token_hash(secret, limits),
            expires_at=desk.now() + params.life_s,
            session_s=params.session_s,
            note=params.note,
            limits=limits,
            made_by=str(caller),
        )
        await shelf.create(token.id, token, ttl_s=params.life_s + LISTED_S)
        text = f"xos-robot.{token.id}.{secret.hex()}"
        answer = {"user": params.user, "id": token.id, "token": text, "expires_at": token.expires_at}
        return answer | {"missing": missing} if missing else answer

    async def robots(self, _caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{robots: [{user, state, tokens: [{id, expires_at, session_s, note, files, allow}]}]}`."""
        rows, fields = [], ("id", "expires_at", "session_s", "note")
        await self.desk.roster.refresh()
        for user in list(self.desk.roster.records.values()):
            if user.password == ROBOT:
                tokens = await robot_tokens(self.desk, user.name).all()
                listed = [{field: getattr(token, field) for field in fields} | _shown(token.limits) for token in tokens]
                rows.append({"user": user.name, "state": user.state, "tokens": listed})
        return {"robots": sorted(rows, key=lambda row: str(row["user"]))}

    async def revoke_robot_token(self, caller: Caller, params: RevokeParams) -> dict[str, Any]:
        """Revoke a token, and end all sessions and jobs of its robot; answers `{user, id}`."""
        shelf = robot_tokens(self.desk, await self._robot(params.user))
        if params.id not in await shelf.names():
            raise NoSuchMember(f"{params.user} has no such token", "see `xos vo robot ls`")
        # The token is disabled first and deleted last, so that the command can be repeated after a crash in between.
        await shelf.put(params.id, RobotToken(id=params.id, secret_sha256=b"", expires_at=0, session_s=0))
        if not params.keep_running:
            await Sessions(self.desk).revoke_all(params.user, str(caller))
        await shelf.delete(params.id)
        return {"user": params.user, "id": params.id}

    async def _robot(self, name: str) -> str:
        held = await self.desk.registry.users.get(names.check_user(name))
        if held is None or held.record.password != ROBOT:
            raise NoSuchMember(f"VO {self.desk.vo} has no robot {name}", "see `xos vo robot ls`")
        return name


def _token_id(_params: object, answer: dict[str, Any]) -> dict[str, str]:
    return {"token": answer["id"]}


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    robots, admin = Robots(desk), kinds("user", "local")
    return {
        "add_robot": Method(admin, UserParams, robots.add_robot, admin=True),
        "add_robot_token": Method(admin, TokenParams, robots.add_robot_token, admin=True, detail=_token_id),
        "revoke_robot_token": Method(admin, RevokeParams, robots.revoke_robot_token, admin=True, detail=_token_id),
        "robots": Method(admin, NoParams, robots.robots, admin=True, audited=False),
    }
