"""`xos vo provider`, `trust`, `totp`, `require-totp`, `robot` and `rescue`: the ways of logging in to a VO."""

from __future__ import annotations

import base64
import io
import secrets
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.fs_options import Json, Vo
from xtreemos.cli.common.vo_members import asker, member_of
from xtreemos.cli.vo.personal import note_removed
from xtreemos.errors import RemoteError, UsageError
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.namelists import first_names
from xtreemos.foundation.terminal_text import unfiltered
from xtreemos.vo.errors import CodeNeeded, FactorNeeded

if TYPE_CHECKING:
    from xtreemos.vo.records.grid_file import VoEntry

app = typer.Typer()
provider = typer.Typer(help="Identity providers, through which people log in with their institute's account.", no_args_is_help=True)
robot = typer.Typer(help="Accounts for programs such as CI and cron, which log in with tokens.", no_args_is_help=True)
app.add_typer(provider, name="provider")
app.add_typer(robot, name="robot")

ProviderName = Annotated[str, typer.Argument(metavar="NAME", help="The provider's name in the VO, such as uni-a.")]
RobotName = Annotated[str, typer.Argument(metavar="ROBOT", help="The robot's user name.")]
OUTCOMES = {
    "confirmed": "is confirmed by the provider",
    "not-admitted": "is in none of the required groups; the sessions and jobs have ended",
    "refused": "is no longer confirmed; the sessions have ended, and detached jobs end after a day without a new log-in"
    " (a week if there was an outage)",
    "unwatched": "has no current log-in through a provider",
}


def with_code(attempt: Callable[[str], Any], password: str, *, stdin: bool) -> Any:
    """Make an attempt with a password. If the account has a second factor, ask for its code and try again."""
    try:
        return attempt(password)
    except RemoteError as error:
        if error.code != CodeNeeded.code or not (code := _read_code("One-time code", stdin=stdin)):
            raise
    return attempt(f"{password} {code}")


def _read_code(prompt: str, *, stdin: bool) -> str:
    if not stdin:
        print(f"{prompt}: ", end="", file=sys.stderr, flush=True)
    return "".join(sys.stdin.readline().split())  # apps show the digits in two groups


def qr_text(content: str) -> str:
    """Return a QR code for a terminal. It sets both colours, since some scanners read only dark on light."""
    import segno

    segno.make_qr(content).terminal(drawn := io.StringIO(), compact=True)
    return "\n".join(f"\x1b[97;40m{line}\x1b[0m" for line in drawn.getvalue().splitlines())


def _new_key(user: str, vo: str, *, stdin: bool) -> dict[str, Any]:
    """Show a fresh key for a second factor; return it as `secret`, with the `code` that the user types for it."""
    from xtreemos.vo.cda.core.totp import SECRET_BYTES, uri_of

    secret = secrets.token_bytes(SECRET_BYTES)
    print(f"Enter this key into your authenticator app: {base64.b32encode(secret).decode()}")
    print(uri := uri_of(secret, user, vo), flush=True)
    if sys.stdout.isatty() and sys.stdout.encoding.lower() == "utf-8":
        print(f"Or scan this:\n{qr_text(uri)}", file=unfiltered(sys.stdout), flush=True)
    return {"secret": secret, "code": _read_code("Code for the new key", stdin=stdin)}


def first_factor(entry: VoEntry, user: str, password: str, *, stdin: bool) -> str:
    """Set up the second factor that the VO requires of a member who has none, and return a ticket for the login."""
    from xtreemos.vo.client.cda_client import client_for

    text.note(f"VO {entry.vo} requires a second factor; setting it up ends your other sessions")
    if not (new := _new_key(user, entry.vo, stdin=stdin))["code"]:
        raise FactorNeeded("no code was given, so nothing was changed", "log in on a terminal; a script needs a robot account")
    answer = context.run(client_for(entry).call("first_totp", {"user": user, "password": password, **new}))
    note_removed(answer)
    return str(answer["ticket"])


def _cda(vo: str | None, method: str, **params: Any) -> Any:
    return context.run(context.agent_call("cda", {"method": method, "params": params}, vo=vo))


@provider.command("add")
def provider_add(
    name: ProviderName,
    issuer: Annotated[str, typer.Option(metavar="URL", help="The provider's issuer, exactly as it names itself.")],
    client_id: Annotated[str, typer.Option(metavar="ID", help="The id of the client that you have registered there.")],
    secret_stdin: Annotated[bool, typer.Option("--secret-stdin", help="Read the client's secret from standard input.")] = False,
    public: Annotated[bool, typer.Option("--public", help="The client has no secret.")] = False,
    require: Annotated[
        list[str] | None, typer.Option(metavar="VALUE", help="Admit the people in this group of the provider; may be repeated.")
    ] = None,
    anybody: Annotated[bool, typer.Option("--anybody", help="Admit everybody who has an account there.")] = False,
    mapping: Annotated[
        list[str] | None, typer.Option("--map", metavar="VALUE=GROUP", help="Map a group of the provider; may be repeated.")
    ] = None,
    scope: Annotated[
        list[str] | None,
        typer.Option("--scope", metavar="SCOPE", help="Request this instead of the usual scopes; may be repeated."),
    ] = None,
    groups_claim: Annotated[str, typer.Option(metavar="CLAIM", help="Read groups from this claim, such as isMemberOf.")] = "",
    name_claim: Annotated[str, typer.Option(metavar="CLAIM", help="Name newcomers after this claim, such as eppn.")] = "",
    auth: Annotated[str, typer.Option(metavar="HOW", help="Send the secret in a header (basic) or in the form (post).")] = "",
    redirect_port: Annotated[
        int | None, typer.Option(metavar="PORT", min=1024, max=65535, help="The fixed port of the client's redirect address.")
    ] = None,
    no_offline_scope: Annotated[bool, typer.Option("--no-offline-scope", help="Do not request offline_access.")] = False,
    no_consent: Annotated[bool, typer.Option("--no-consent", help="Do not make the provider ask for consent.")] = False,
    replace: Annotated[bool, typer.Option("--replace", help="Replace all settings of the provider of this name.")] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Register an OpenID Connect provider (administrators). Without --require or --anybody, only members who link their account use it."""

    def work() -> None:
        params: dict[str, Any] = {
            "issuer": issuer,
            "client_id": client_id,
            "scopes": scope or [],
            "mapping": _mapping(mapping or []),
        }
        dialect = {"groups_claim": groups_claim, "name_claim": name_claim, "auth": auth, "redirect_port": redirect_port}
        dialect |= {"no_offline_scope": no_offline_scope, "no_consent": no_consent}
        params |= {key: value for key, value in dialect.items() if value}  # core nodes of release 0.3 refuse these names
        if auth not in ("", "basic", "post"):
            raise UsageError("--auth is either basic or post")
        if public and secret_stdin:
            raise UsageError("--public does not go with --secret-stdin", "give one of them")
        if not (public or secret_stdin or sys.stdin.isatty()):
            raise UsageError("the client's secret is needed and there is no terminal", "give it with --secret-stdin")
        params["client_secret"] = "" if public else context.read_password(secret_stdin, "Client secret").strip()
        answer = _cda(vo, "add_provider", provider=name, required=require or [], anybody=anybody, replace=replace, **params)
        how = f"xos login {answer['vo']}" if require or anybody else f"xos login USER@{answer['vo']} --link"
        tried = f"{name} accepts the client; log-ins request: {' '.join(answer['scopes'])}\n" if "scopes" in answer else ""
        flag = " --browser" if answer.get("device_refusal") else ""
        if flag:
            tried += f"the device flow does not work ({answer['device_refusal']}), so the scopes are untested\n"
        text.show(answer, as_json, f"{tried}people log in through {name} by:\n  {how}{flag}\n{_link_text(answer)}{flag}")

    context.guarded(work)


def _mapping(pairs: list[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for pair in pairs:
        value, _sign, group = pair.rpartition("=")  # an entitlement may contain role=NAME
        if not value or found.setdefault(value, group) != group:
            raise UsageError(
                f"--map {pair[:64]} is not VALUE=GROUP, or maps its value a second time", "for example: --map /cms=cms"
            )
    return found


def _link_text(answer: dict[str, Any]) -> str:
    return f"on a machine that does not know the VO yet:\n  xos login {answer['vo_link']}"


@provider.command("list")
def provider_list(as_json: Json = False, vo: Vo = None) -> None:
    """List the VO's identity providers and their failing checks, and show the VO's link (administrators)."""
    answer = _cda(vo, "providers")
    rows = [
        (
            row["name"],
            row["issuer"],
            " ".join(row["required"]) or ("anybody" if row["anybody"] else "linked members"),
            " ".join(f"{value}={group}" for value, group in row["groups"].items()) or "-",
        )
        for row in answer["providers"]
    ]
    failing = "".join(
        f"{row['name']}: the checks of {first_names(one['users'], 5)} fail: {one['reason']}\n"
        for row in answer["providers"]
        for one in row.get("failing", ())
    )
    listing = f"{text.table(('name', 'issuer', 'admits', 'groups'), rows)}\n{failing}{_link_text(answer)}"
    text.show(answer, as_json, listing if rows else "the VO has no identity provider")


@provider.command("remove")
def provider_remove(name: ProviderName, yes: Yes = False, vo: Vo = None) -> None:
    """Remove an identity provider (administrators). Its members can no longer log in, and their sessions end within the hour."""
    confirm(f"The settings of {name} will be deleted, and its members can no longer log in. Remove {name}?", yes=yes)
    _cda(vo, "remove_provider", provider=name)
    print(f"{name} is removed; its members get a password by: xos vo invite USER --again")


@provider.command("check")
def provider_check(user: Annotated[str, typer.Argument(metavar="USER", help="The member to ask about.")], vo: Vo = None) -> None:
    """Ask the provider about a member now, as is done every 30 minutes (administrators)."""
    user, vo = member_of(user, vo)
    print(user, OUTCOMES[_cda(vo, "check_identity", user=user)["outcome"]])


@app.command()
def trust(
    link: Annotated[str, typer.Argument(metavar="[LINK]", help="The other VO's link. Without it, your VO's link is shown.")] = "",
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="Its name among the providers; by default its own.")] = "",
    require: Annotated[
        list[str] | None, typer.Option(metavar="GROUP", help="Admit the members of this group of that VO; may be repeated.")
    ] = None,
    anybody: Annotated[bool, typer.Option("--anybody", help="Admit all members of that VO.")] = False,
    mapping: Annotated[
        list[str] | None, typer.Option("--map", metavar="THEIRS=OURS", help="Map a group of that VO; may be repeated.")
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Replace all settings of the provider of this name.")] = False,
    vo: Vo = None,
) -> None:
    """Let members of another VO, also of another grid, log in by that membership (administrators). `xos vo provider remove` ends it."""

    def work() -> None:
        from xtreemos.vo.pki.tokens import parse_token

        if not link:
            if name or require or anybody or mapping or replace:
                raise UsageError("the other VO's link is missing", "an administrator of that VO gets it by: xos vo trust")
            print(_cda(vo, "providers")["vo_link"])
            return
        other = parse_token(link).vo
        params = {"required": require or [], "anybody": anybody, "mapping": _mapping(mapping or []), "replace": replace}
        answer = _cda(vo, "trust_vo", provider=name or other, link=link, **params)
        how = f"xos login {answer['vo']}" if require or anybody else f"xos login USER@{answer['vo']} --link"
        print(f"members of VO {other} log in by:\n  {how} --from {other}\n{_link_text(answer)} --from {other}")

    context.guarded(work)


@app.command()
def totp(
    off: Annotated[bool, typer.Option("--off", help="Remove your second factor.")] = False,
    password_stdin: Annotated[
        bool, typer.Option("--password-stdin", help="Read the password, then each code, from a line of standard input.")
    ] = False,
    vo: Vo = None,
) -> None:
    """Add a second factor to your password, or replace it: one-time codes from an authenticator app. Your other sessions end."""

    def work() -> None:
        import asyncio

        me = context.run(context.agent_call("whoami", vo=vo))
        password = context.read_password(password_stdin, f"Password of {me['user']}@{me['vo']}")
        new = {} if off else _new_key(me["user"], me["vo"], stdin=password_stdin)

        def attempt(given: str) -> Any:
            return asyncio.run(context.agent_call("cda", {"method": "set_totp", "params": {"password": given, **new}}, vo=vo))

        answer = with_code(attempt, password, stdin=password_stdin)
        note_removed(answer)
        ended = answer["ended"]
        print(
            "you log in without a code" if off else f"from now on you log in with password and code; {ended} other sessions ended"
        )

    context.guarded(work)


@app.command("require-totp")
def require_totp(
    whose: Annotated[
        str | None, typer.Argument(metavar="WHO", help="`admins`, `all` or `off`. Administrators of the VO set it.")
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set whose passwords need a second factor. Those members set one up at their next login. The default is `off`."""
    from xtreemos.vo.client.member_calls import ask_new

    lines = {
        "off": "a second factor is optional",
        "admins": "administrators need a second factor with their password",
        "all": "all members need a second factor with their password",
    }
    if whose is not None and whose not in lines:
        context.fail(UsageError("give `admins`, `all` or `off`"))
    call = ("settings", {}) if whose is None else ("set_settings", {"second_factor": "" if whose == "off" else whose})
    found = context.run(ask_new(asker(vo), *call)).get("second_factor") or "off"
    text.show({"require_totp": found}, as_json, lines[found])


@robot.command("add")
def robot_add(name: RobotName, vo: Vo = None) -> None:
    """Make a robot: a member that has no password and never acts as an administrator (administrators)."""
    name, vo = member_of(name, vo)
    _cda(vo, "add_robot", user=name)
    print(f"{name} is a member; give it a token: xos vo robot token {name}")


@robot.command("token")
def robot_token(
    name: RobotName,
    life: Annotated[str, typer.Option("--for", metavar="TIME", help="How long the token is valid; at most 366d.")] = "90d",
    session: Annotated[str, typer.Option(metavar="TIME", help="How long each log-in lasts; at most 7d.")] = "12h",
    note: Annotated[str, typer.Option(metavar="TEXT", help="Where the token is used; shown in the list.")] = "",
    files: Annotated[
        list[str] | None, typer.Option(metavar="VOLUMES", help="Limit it to these volumes, as `xos run --files` names them.")
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="ACTIONS", help="Limit it to some of run, login, forward and mkvo, separated by commas."),
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Print a new token, which the robot gives to `xos login --password-stdin` (administrators)."""
    from xtreemos.aem.agent.commands.since import life_s
    from xtreemos.foundation import filescope
    from xtreemos.vo.client.member_calls import ask_new

    if len(note) > 80 or any(one < " " for one in note):
        context.fail(UsageError("--note takes one line of at most 80 characters, without control characters"))
    try:
        times = {"life_s": int(life_s(life, time.time())), "session_s": int(text.parse_duration(session))}
    except UsageError as error:
        context.fail(error)
    name, vo = member_of(name, vo)
    params: dict[str, Any] = {"user": name, "note": note, **times}
    params |= {"files": filescope.joined(files)} if files else {}
    params |= {"allow": [action.strip() for action in ",".join(allow).split(",")]} if allow else {}
    answer = context.run(ask_new(asker(vo), "add_robot_token", params))
    text.show(answer, as_json, answer["token"])
    text.note(f"token {answer['id']} is valid until {moment(answer['expires_at'])}, and is not shown again")
    if missing := answer.get("missing"):
        text.note(f"--files names volumes that do not exist: {', '.join(missing)}; `xos fs volumes` lists the volumes")


@robot.command("list")
def robot_list(as_json: Json = False, vo: Vo = None) -> None:
    """List the VO's robots and their tokens (administrators)."""
    answer, rows = _cda(vo, "robots"), []
    for row in answer["robots"]:
        tokens = [
            (one["id"], moment(one["expires_at"]), span(one["session_s"]), _limits(one), one["note"]) for one in row["tokens"]
        ]
        rows += [(row["user"], row["state"], *token) for token in tokens or [("-", "-", "-", "-", "")]]
    text.show(answer, as_json, text.table(("robot", "state", "token", "until", "session", "limits", "note"), rows))


def _limits(token: dict[str, Any]) -> str:
    """A core node of release 0.3 lists no limits."""
    return " ".join(filter(None, (",".join(token.get("allow") or ()), token.get("files")))) or "-"


@robot.command("revoke")
def robot_revoke(
    name: RobotName,
    token: Annotated[str, typer.Argument(metavar="ID", help="The token's id, from `xos vo robot list`.")],
    keep_running: Annotated[
        bool, typer.Option("--keep-running", help="The token has not leaked: let the robot's sessions and jobs continue.")
    ] = False,
    vo: Vo = None,
) -> None:
    """Revoke a token, and end all sessions and jobs of its robot (administrators). The robot's other tokens stay valid."""
    name, vo = member_of(name, vo)
    _cda(vo, "revoke_robot_token", user=name, id=token, keep_running=keep_running)
    print(f"the token is revoked; the sessions and jobs of {name} {'continue' if keep_running else 'have ended'}")


@app.command()
def rescue(
    name: Annotated[str, typer.Argument(metavar="VO", help="The VO that has lost its administrators.")],
    user: Annotated[str, typer.Argument(metavar="USER", help="A member, or a new name.")],
    as_json: Json = False,
) -> None:
    """Make somebody an administrator and print an invitation that sets a new password (root of a core node)."""
    made = context.run(context.admin_call("vo.rescue", {"vo": name, "user": user}))
    answer = {"invite": made["token"], "user": made["user"], "expires_at": made["expires_at"]}
    text.show(
        answer, as_json, f"{user} is an administrator of VO {name}, and sets a new password by:\n  xos vo accept {made['token']}"
    )
