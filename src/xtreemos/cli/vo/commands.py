"""The command group `xos vo`, which creates and administers a virtual organisation. The modules beside this one add subcommands."""

from __future__ import annotations

import json
import sys
import time
from typing import Annotated, Any

import typer

from xtreemos.aem.agent.login.default import default_vo, set_default
from xtreemos.cli.common import context, vo_members
from xtreemos.cli.common.confirmation import Yes, confirm, is_attended
from xtreemos.cli.common.text_formats import parse_duration
from xtreemos.cli.vo import (
    applications,
    audit,
    budget,
    cap,
    defaults,
    dissolve_erase,
    end_dates,
    image,
    invite,
    login,
    mail,
    node_removal,
    personal,
    policy,
    portal,
    quota,
    share,
    temporary,
    tokens,
)
from xtreemos.errors import NotFound, NotLoggedIn, UsageError
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.paths import agent_dir
from xtreemos.foundation.synonyms import VERBS
from xtreemos.names import check_user, check_vo

app = typer.Typer(help="Create a VO, and manage its members, nodes and rules.", no_args_is_help=True)
resource = typer.Typer(help="Invite, list, change and remove the nodes of a VO.", no_args_is_help=True)
app.add_typer(resource, name="node")
app.add_typer(resource, name="resource", hidden=True)
app.add_typer(personal.app, name="personal")
app.add_typer(invite.app)
app.add_typer(tokens.app, name="token")
app.add_typer(vo_members.app)
app.add_typer(mail.app, name="mail")
app.add_typer(end_dates.app)
app.add_typer(dissolve_erase.app)
app.add_typer(applications.app)
app.add_typer(audit.app)
app.add_typer(image.app)
app.add_typer(login.app)
app.add_typer(policy.app, name="policy")
app.add_typer(budget.app)
app.add_typer(defaults.app)
app.add_typer(portal.app)
app.add_typer(quota.app)
app.add_typer(share.app)
app.add_typer(cap.app)
app.add_typer(temporary.app)

Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Vo = Annotated[str | None, typer.Option("--vo", metavar="VO", help="The VO, if you are logged in to several.")]
Site = Annotated[str | None, typer.Option("--site", metavar="SITE", help="Where the machine stands, for `--on site==SITE`.")]
Owner = Annotated[str | None, typer.Option("--owner", metavar="OWNER", help="Whose machine it is, for `--on owner==OWNER`.")]
Labels = Annotated[list[str] | None, typer.Option("--label", metavar="LABEL", help="A label such as audited, for `--on label==LABEL`; may be repeated.")]


def _given(site: str | None, owner: str | None, labels: list[str] | None) -> dict[str, Any]:
    """Return the attested attributes that a command line names."""
    return {name: value for name, value in (("site", site), ("owner", owner), ("labels", labels)) if value is not None}


def _node_line(row: dict[str, Any]) -> str:
    values = {"site": row.get("site"), "owner": row.get("owner"), "labels": ",".join(row.get("labels", ()))}
    attested = "".join(f"  {name}={value}" for name, value in values.items() if value)
    kind = "core" if row["core"] else "transient" if row.get("transient_s") else "resource"
    return f"{row['node']:<20} {kind:<10} {' '.join(row['addresses'])}{attested}"


def _print(answer: Any, as_json: bool, text: str) -> None:
    print(json.dumps(answer, indent=1, default=str) if as_json else text)


@app.command()
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the new VO.")],
    admin: Annotated[str | None, typer.Option(metavar="USER", help="Name of its first administrator.")] = None,
    as_json: Json = False,
    site: Site = None,
    owner: Owner = None,
    label: Labels = None,
    job: temporary.For = None,
    member: temporary.Members = None,
    on: temporary.On = None,
    isolated: temporary.Isolated = False,
    rules: temporary.RulesFile = None,
    vo: Vo = None,
) -> None:
    """Found a VO on this grid (root of the founding node); prints the administrator's invitation. Site, owner and labels are this machine's. With --for, create a temporary VO."""

    def check() -> None:
        if job is not None:
            if admin is not None or _given(site, owner, label):
                raise UsageError("a temporary VO has no --admin, --site, --owner or --label", "choose its nodes with --on")
            return
        if admin is None or member or on or isolated or rules or vo:
            raise UsageError("a VO needs --admin USER; --member, --on, --isolated, --rules and --vo need --for JOB")
        context.need_root()
        check_vo(name)
        check_user(admin)

    context.guarded(check)
    if job is not None:
        temporary.create(name, job, members=member or [], on=on or [], isolated=isolated, rules=rules, vo=vo, as_json=as_json)
        return
    params = {"vo": name, "admin": admin, "attested": _given(site, owner, label)}
    answer = context.run(context.admin_call("vo.create", params, timeout_s=None))  # xosd bounds each step
    _print(answer, as_json, f"{created_line(answer)}\n{admin} becomes its administrator by:\n  xos vo accept {answer['invite']}")


def created_line(answer: dict[str, Any]) -> str:
    """Describe the answer to `vo.create`."""
    return f"VO {answer['vo']} exists. Its root key is in {answer['root_key']}: move it off this machine and keep it safe."


@app.command("list")
def list_(as_json: Json = False) -> None:
    """List the VOs that this machine knows."""

    def work() -> None:
        grid = context.known_vos()
        session = default_vo(agent_dir())
        default = session if session in grid.vos else grid.default_vo
        rows = [{"vo": vo, "default": vo == default, "endpoints": entry.endpoints} for vo, entry in sorted(grid.vos.items())]
        text = "\n".join(
            f"{row['vo']:<20} {' '.join(grid.vos[str(row['vo'])].endpoints)}{'  (default)' if row['default'] else ''}"
            for row in rows
        )
        _print(rows, as_json, text or "no VO is known here")

    context.guarded(work)


@app.command()
def moved(
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="Where a core node of the VO is now.")],
    vo: Annotated[str | None, typer.Argument(metavar="[VO]", help="Not needed if one VO only is known here.")] = None,
) -> None:
    """Give this machine the new address of a core node, after all core nodes have changed theirs. As root, it updates the node."""

    def work() -> None:
        from xtreemos.foundation.network.addresses import check_address
        from xtreemos.node.address.finding import find_again

        found = find_again(context.node_paths(), vo or context.vo_option(), check_address(address))
        print(f"VO {found.vo} is found again; its core nodes: {', '.join(found.endpoints)}")

    context.guarded(work)


@app.command()
def link(vo: Vo = None) -> None:
    """Print the VO's link, which holds no secret. On a new machine, a member logs in with: xos login USER@LINK."""
    from xtreemos.vo.pki.tokens import Token

    grid = context.known_vos()
    entry = grid.entry(vo or context.vo_option() or default_vo(agent_dir()) or grid.default_vo)
    print(Token(kind="invite", vo=entry.vo, id="", secret=b"", endpoints=tuple(entry.endpoints), ca=entry.root_sha256).text())


@app.command("default")
def default_(vo: Annotated[str | None, typer.Argument(metavar="[VO]", help="One that you are logged in to; without it the default is shown.")] = None) -> None:
    """Show or set the VO that your commands go to if they name none. It is that of your last log-in until you set another."""

    def work() -> None:
        directory = agent_dir()
        if vo is not None:
            vo_members.need_log_in(vo)
            set_default(directory, vo)
        if (found := default_vo(directory)) is None:
            raise NotLoggedIn("you are not logged in here", "log in first: xos login USER@VO")
        print(found)

    context.guarded(work)


@app.command()
def show(as_json: Json = False, vo: Vo = None) -> None:
    """Show your VO: its members and machines."""
    answer = {"members": context.run(vo_members.fetch(vo)), **_cda("node_list", {}, vo)}
    rows = [f"{row['user']:<20} {row['state']:<10} {','.join(row['roles'])}" for row in answer["members"]]
    rows += map(_node_line, answer["nodes"])
    _print(answer, as_json, "\n".join(rows))


def _cda(method: str, params: dict[str, Any], vo: str | None) -> Any:
    """Ask a core node of a VO as its member; `vo` None: of the default one."""
    return context.run(vo_members.ask(method, params, vo))


@app.command()
def accept(
    token: Annotated[str, typer.Argument(metavar="TOKEN", help="- reads it from standard input, before the password.")],
    password_stdin: Annotated[
        bool, typer.Option("--password-stdin", help="Read the password from standard input, for scripts.")
    ] = False,
) -> None:
    """Accept an invitation: set your password; this machine then knows the VO."""

    def work() -> None:
        from xtreemos.node.start import accept_invitation

        text = sys.stdin.readline() if token == "-" else token  # noqa: S105  # not a secret but a sign
        password = context.read_password(password_stdin, "New password", twice=True)
        answer = accept_invitation(context.grid_dir(), text, password)
        ended = f"; {answer['ended']} sessions with the old password ended" if answer.get("ended") else ""
        print(f"you are {answer['user']}@{answer['vo']}{ended}; log in: xos login {answer['user']}@{answer['vo']}")
        personal.note_removed(answer)

    context.guarded(work)


@app.command()
def password(
    password_stdin: Annotated[bool, typer.Option("--password-stdin", help="Old and new password, a line each.")] = False,
    vo: Vo = None,
) -> None:
    """Change your password; your other sessions end."""

    def work() -> None:
        old = context.read_password(password_stdin, "Old password")
        new = context.read_password(password_stdin, "New password", twice=True)
        answer = _cda("set_password", {"old": old, "new": new}, vo)
        print(f"password changed; {answer['ended']} other sessions ended")
        personal.note_removed(answer)

    context.guarded(work)


@app.command()
def suspend(user: Annotated[str, typer.Argument(metavar="USER|GROUP", help="The member to suspend, or a group except for its administrators.")], vo: Vo = None) -> None:
    """Stop a member at once: sessions end, running programs too (administrators)."""
    user, vo = vo_members.member_of(user, vo)
    outcome = context.run(vo_members.change("suspend", user, vo))
    for answer in outcome.answers:
        vo_members.note_revoked_tokens(answer)
    vo_members.report(outcome, vo_members.suspended_line)


@app.command("unsuspend")
@app.command(hidden=True)
def restore(user: Annotated[str, typer.Argument(metavar="USER|GROUP", help="The suspended member, or a group.")], vo: Vo = None) -> None:
    """Let a suspended member log in again (administrators)."""
    user, vo = vo_members.member_of(user, vo)
    vo_members.report(context.run(vo_members.change("restore", user, vo)), lambda one: f"{one['user']} may log in again")


@app.command()
def remove(user: Annotated[str, typer.Argument(metavar="USER", help="The member to remove.")], yes: Yes = False, vo: Vo = None) -> None:
    """End a membership for good (administrators)."""
    user, vo = vo_members.member_of(user, vo)
    confirm(f"The sessions and jobs of {user} will end, and unlike a suspension this cannot be undone. Remove {user}?", yes=yes)
    vo_members.note_revoked_tokens(_cda("remove", {"user": user}, vo))
    print(f"{user} is no longer a member", flush=True)
    from xtreemos.cli.fs.owner import tell_volumes_of

    tell_volumes_of(user, vo)


@app.command()
def role(
    user: Annotated[str, typer.Argument(metavar="USER", help="The member whose roles are set.")],
    roles: Annotated[list[str], typer.Argument(metavar="ROLE...", help="All roles the member has from now on: member, admin.")],
    vo: Vo = None,
) -> None:
    """Set the roles of a member (administrators). Taking a role away ends the member's sessions and jobs."""
    user, vo = vo_members.member_of(user, vo)
    answer = _cda("set_roles", {"user": user, "roles": roles}, vo)
    print(f"{user} has the roles {', '.join(answer['roles'])}")
    if answer.get("ended"):
        print(f"xos: the sessions and jobs of {user} have ended, because they carried the earlier roles", file=sys.stderr)
    vo_members.note_revoked_tokens(answer)


@app.command()
def group(
    user: Annotated[str, typer.Argument(metavar="USER", help="The member whose groups are shown or set.")],
    groups: Annotated[list[str] | None, typer.Argument(metavar="[GROUP]...", help="All groups the member is in from now on; without any they are shown.")] = None,
    add: Annotated[list[str] | None, typer.Option("--add", metavar="GROUP", help="Put the member into this group, and keep the others; may be repeated.")] = None,
    remove: Annotated[list[str] | None, typer.Option("--remove", metavar="GROUP", help="Take the member out of this group, and keep the others; may be repeated.")] = None,
    none: Annotated[bool, typer.Option("--none", help="Take the member out of all groups.")] = False,
    vo: Vo = None,
) -> None:
    """Show or set (administrators) the groups of a member: owners of machines may ask for them in their policies."""
    from xtreemos.vo.client.member_calls import ask_new

    user, vo = vo_members.member_of(user, vo)
    if groups and none:
        context.fail(UsageError("--none goes with no group", "say the groups, or --none"))
    if (add or remove) and (groups or none):
        context.fail(UsageError("--add and --remove go with neither a list of groups nor --none", "repeat the option for each group"))
    if add or remove:
        change = {"user": user, "add": add or [], "remove": remove or []}
        found = context.run(ask_new(vo_members.asker(vo), "change_groups", change))["groups"]
    else:
        rows = {row["user"]: row["groups"] for row in context.run(vo_members.fetch(vo, match=user))}
        if user in VERBS and user not in rows:
            from xtreemos.helptext import hints

            context.fail(NotFound(f"the VO has no user {user}", hints.for_noun("group", VERBS[user])))
        if groups or none:
            found = _cda("set_groups", {"user": user, "groups": groups or []}, vo)["groups"]
            if groups and (left := [one for one in rows.get(user, ()) if one not in found]):
                print(f"xos: {user} is no longer in {', '.join(left)}; --add keeps a member's other groups", file=sys.stderr)
        elif user in rows:
            found = rows[user]
        else:
            context.fail(NotFound(f"the VO has no user {user[:64]}", "see `xos vo members`"))
    print(f"{user} is in {', '.join(found) or 'no group'}")


@app.command()
def revoke(
    sid: Annotated[str, typer.Argument(metavar="SESSION", help="Whole session id, from `xos vo sessions`.")], vo: Vo = None
) -> None:
    """End one session and the detached jobs it has submitted: your own, or as administrator anybody's."""
    answer = _cda("revoke_session", {"sid": sid}, vo)
    print(f"session {answer['sid']} of {answer['user']} is void, and with it the detached jobs that it has submitted")


@app.command()
def backup(name: Annotated[str, typer.Argument(metavar="VO", help="The VO to back up.")], as_json: Json = False) -> None:
    """Back up a VO's state in the fabric now (root of a core node), or a site's queue (root of a head); it is also done every night."""
    context.guarded(context.need_root)
    answer = context.run(context.admin_call("vo.backup", {"vo": name}))
    what = f"the queue of site {answer['site']}" if "site" in answer else f"VO {name}"
    _print(answer, as_json, f"{what} is backed up in {answer['folder']}")


@app.command()
def recover(
    name: Annotated[str, typer.Argument(metavar="VO", help="The VO to recover.")],
    day: Annotated[str | None, typer.Option(metavar="YYYY-MM-DD", help="Which backup of this node; the last one by default.")] = None,
    as_json: Json = False,
) -> None:
    """Restore a VO's lost state in the fabric from a backup (root of a core node or a head). Intact state is not changed."""
    context.guarded(context.need_root)
    answer = context.run(context.admin_call("vo.recover", {"vo": name, "day": day}, timeout_s=None))
    then = f"; site {answer['site']} serves once a head has copied the registry from a core node" if "site" in answer else ""
    _print(answer, as_json, f"what the fabric lacked of VO {name} is back, as it was on {answer['day']}{then}")
    if names := answer.get("not_in_backup"):
        print(f"xos: the lost streams {', '.join(names)} are newer than that backup, so they start empty", file=sys.stderr)
    if answer.get("logins_ended"):
        print("xos: all logins in the restored registry are ended, so members must log in again", file=sys.stderr)
    if "site" not in answer:
        undone = "later suspensions, removals of nodes and revocations of robots' tokens are undone"
        print(f"xos: if the registry was restored, {undone}; repeat those that `xos vo audit {name}` lists", file=sys.stderr)


@app.command()
def renew(
    name: Annotated[str, typer.Argument(metavar="VO", help="The VO to renew.")],
    root_key: Annotated[
        typer.FileBinaryRead | None, typer.Option("--root-key", metavar="FILE", help="The VO's root key, if it was moved away; - reads it from standard input.")
    ] = None,
    new_keys: Annotated[
        bool, typer.Option("--new-keys", help="Issuing keys were stolen: replace them all. Sessions end, everybody logs in again; machines come back by themselves.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Let a VO issue credentials for ten more years (root of a core node). Where its root key is at hand that is done by itself."""
    context.guarded(context.need_root)
    params = {"vo": name, "root": root_key.read() if root_key else None, "new_keys": new_keys}
    answer = context.run(context.admin_call("vo.renew", params, timeout_s=None))
    what = "has new keys, good" if new_keys else "may issue credentials"
    _print(answer, as_json, f"VO {name} {what} until {moment(answer['until'])}")


@app.command("lost-after")
def lost_after(
    time: Annotated[str | None, typer.Argument(metavar="TIME", help="30s to 30d, such as 15m or 2h; administrators of the VO set it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set how long a node may be unreachable before its detached jobs end as lost. `xos sub --lost-after` sets it for one job."""
    from xtreemos.aem.detached.model import GONE_S

    def work() -> None:
        answer = _cda("settings", {}, vo) if time is None else _cda("set_settings", {"lost_after_s": parse_duration(time)}, vo)
        _print({"lost_after_s": answer["lost_after_s"]}, as_json, f"jobs end as lost when their machine was unreachable for {span(answer['lost_after_s'] or GONE_S)}")

    context.guarded(work)


@app.command("checkpoint-every")
@app.command(hidden=True)
def keep(
    time: Annotated[str | None, typer.Argument(metavar="TIME", help="Such as 10m; `auto`: each machine chooses. Administrators of the VO set it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the checkpoint interval of jobs that have `--checkpoint-every` without a time."""

    def work() -> None:
        wanted = {"keep_s": None if time in (None, "auto") else parse_duration(time)}
        keep_s = (_cda("settings", {}, vo) if time is None else _cda("set_settings", wanted, vo)).get("keep_s")
        _print({"keep_s": keep_s}, as_json, f"jobs with --checkpoint-every are saved {f'every {span(keep_s)}' if keep_s else 'as often as their machine chooses'}")

    context.guarded(work)


@app.command("chain-lifetime")
def chain_lifetime(
    time: Annotated[str | None, typer.Argument(metavar="TIME", help="Up to 365d, `off` or `default`. Administrators of the VO set it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set how long a chain of jobs that submit each other lives without its user. The default is 30 days."""

    def work() -> None:
        import msgspec

        from xtreemos.vo.cda.core.job_credentials import chain_lifetime_s
        from xtreemos.vo.model import CHAIN_S_MAX, JobSettings

        wanted_s = None if time in (None, "default") else 0.0 if time == "off" else parse_duration(time)
        if wanted_s is not None and wanted_s > CHAIN_S_MAX:
            raise UsageError(f"a chain lives at most {span(CHAIN_S_MAX)}", "write for example 90d")
        settings = _cda("settings", {}, vo)
        if time is not None:
            if "chain_s" not in settings:
                raise UsageError("a core node of the VO is of an earlier release, which knows no chains", "upgrade all core nodes")
            settings = _cda("set_settings", {"chain_s": wanted_s}, vo)
        chain_s = chain_lifetime_s(msgspec.convert(settings, JobSettings))
        why = "" if settings.get("chain_s") == 0 else ", because the VO admits releases before 0.5"
        line = f"a chain of jobs ends after {span(chain_s)}" if chain_s else f"jobs cannot submit independent jobs{why}"
        _print({"chain_s": chain_s}, as_json, line)

    context.guarded(work)


@app.command("half-life")
def half_life(
    time: Annotated[str | None, typer.Argument(metavar="TIME", help="From 1h to 90d, or `default`. Administrators of the VO set it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set after which time past use counts half in the order of waiting jobs. The default is one day."""

    def work() -> None:
        from xtreemos.aem.scheduling.fairshare import HALF_LIFE_S
        from xtreemos.names import HALF_LIVES_S

        wanted_s = None if time in (None, "default") else parse_duration(time)
        if wanted_s is not None and not HALF_LIVES_S[0] <= wanted_s <= HALF_LIVES_S[1]:
            raise UsageError(f"the half-life must be from {span(HALF_LIVES_S[0])} to {span(HALF_LIVES_S[1])}", "write for example 7d")
        settings = _cda("settings", {}, vo)
        if time is not None:
            if "half_life_s" not in settings:
                raise UsageError("a core node of the VO is of an earlier release, whose half-life is fixed", "upgrade all core nodes")
            settings = _cda("set_settings", {"half_life_s": wanted_s}, vo)
        half_life_s = settings.get("half_life_s") or HALF_LIFE_S
        _print({"half_life_s": half_life_s}, as_json, f"past use counts half after {span(half_life_s)}")

    context.guarded(work)


@app.command()
def preempt(
    time: Annotated[str | None, typer.Argument(metavar="TIME", help="Such as 5m, or `off`. Administrators of the VO set it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set after which wait a job may preempt `--checkpoint-every` jobs of members who are far above their share. The default is `off`."""

    def work() -> None:
        settings = _cda("settings", {}, vo)
        if time is not None:
            if "preempt_s" not in settings:
                raise UsageError("a core node of the VO is of an earlier release, which has no preemption", "upgrade all core nodes")
            settings = _cda("set_settings", {"preempt_s": None if time == "off" else parse_duration(time)}, vo)
        wait_s = settings.get("preempt_s")
        text = f"a job that has waited for {span(wait_s)} may preempt jobs with --checkpoint-every" if wait_s else "no job is preempted"
        _print({"preempt_s": wait_s}, as_json, text)

    context.guarded(work)


@app.command("oldest-release")
def oldest_release(
    release: Annotated[str | None, typer.Argument(metavar="RELEASE", help="Such as 0.4, or `any`. Administrators of the VO set it.")] = None,
    force: Annotated[bool, typer.Option("--force", help="Set it although some nodes are older. They get no further jobs.")] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the oldest release that the VO admits on its nodes. A new VO starts with its founder's release; `any` opens weaker paths for earlier ones."""
    from xtreemos.cli.health import warn_of_older_daemons
    from xtreemos.vo.client.member_calls import ask_new

    def work() -> None:
        if release == "" or (force and release is None):
            raise UsageError("the release is missing", "give a number such as 0.4, or `any`")
        wanted = {"oldest_release": "" if release == "any" else release} | ({"force": True} if force else {})
        answer = _cda("settings", {}, vo) if release is None else context.run(ask_new(vo_members.asker(vo), "set_settings", wanted))
        oldest = answer.get("oldest_release") or None
        _print({"oldest_release": oldest}, as_json, f"the VO admits nodes of {f'release {oldest} or later' if oldest else 'any release'}")
        if release and oldest:
            context.run(warn_of_older_daemons(vo))

    context.guarded(work)


@app.command("standing-on")
def standing_on(
    where: Annotated[str | None, typer.Argument(metavar="[EXPR]", help="Such as 'site==s1 or label==audited'; without it the present one is shown.")] = None,
    clear: Annotated[bool, typer.Option("--clear", help="Let your jobs go to any node again.")] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set an `--on` that holds for all jobs that you start from now on, in every log-in, and for their children, migrations and notifications."""
    if where is not None and (clear or not where.strip()):
        context.fail(UsageError("give either a query or --clear", "for example: xos vo standing-on 'site==s1'"))
    answer = _cda("set_standing_on", {"where": where or ""}, vo) if clear or where else _cda("standing_on", {}, vo)
    _print({"where": answer["where"]}, as_json, f"your jobs run only on nodes with: {answer['where']}" if answer["where"] else "you have no standing --on")
    if answer["where"] and not _allows_any(answer["where"], _cda("node_list", {}, vo)["nodes"]):
        print("xos: no machine of the VO matches it, so none of your jobs can start; see `xos vo node list`", file=sys.stderr)


def _allows_any(where: str, nodes: list[dict[str, Any]]) -> bool:
    """Tell whether the name and the attested values of any machine permit a query."""
    import msgspec

    from xtreemos.foundation import query
    from xtreemos.foundation.values import attested_attributes

    asked = query.parse(where)
    return any(attested_attributes.allows(asked, row["node"], msgspec.convert(row, attested_attributes.Attested)) for row in nodes)


@app.command()
def catalogue(
    file: Annotated[
        str | None,
        typer.Option("--set", metavar="FILE", help="Lines `far NAME... [OPTIONS]` and `near NAME...` (administrators)."),
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set which programs of the VO's grid shells run in the grid."""

    def work() -> None:
        from xtreemos.aem.shell.catalogue import parse_of_vo
        from xtreemos.foundation import documents

        if file is None:
            text = _cda("settings", {}, vo).get("catalogue", "")
        else:
            data, name = documents.read_argument(file)
            parse_of_vo(text := documents.plain_spaces(documents.text_of(data, name, comment="#")), name)
            _cda("set_settings", {"catalogue": text}, vo)
        _print({"catalogue": text}, as_json, text.rstrip() or "the VO has no catalogue of its own")

    context.guarded(work)


@resource.command("invite")
def resource_invite(
    core: Annotated[bool, typer.Option("--core", help="Invite a core node, which runs the fabric and holds the VO's issuing keys.")] = False,
    as_json: Json = False,
    vo: Vo = None,
    site: Site = None,
    owner: Owner = None,
    label: Labels = None,
    count: Annotated[int | None, typer.Option(metavar="N", help="How many machines may join with this token; one by default, and 100,000 with --transient.")] = None,
    transient: Annotated[bool, typer.Option("--transient", help="Invite machines that may vanish, such as rented ones. They store no replicas, and are removed when they fall silent.")] = False,
    remove_after: Annotated[str | None, typer.Option(metavar="TIME", help="With --transient: the silence after which a machine is removed; 10m by default.")] = None,
    life: Annotated[str | None, typer.Option("--for", metavar="TIME", help="With --transient: how long the token is valid; 90d by default, and 365d at most.")] = None,
) -> None:
    """Make a token with which a machine's owner lets it join (administrators). By default it is valid for a day and for one use."""
    from xtreemos.vo.client.member_calls import ask_new

    if not transient and (remove_after is not None or life is not None):
        context.fail(UsageError("--remove-after and --for go with --transient"))
    given = _given(site, owner, label)
    params: dict[str, Any] = {"core": core, "attested": given} if given else {"core": core}  # earlier core nodes know neither `attested` nor `count`
    if transient:
        params |= _transient_terms(remove_after, life, count)
    elif count not in (None, 1):
        params["count"] = count
    answer = context.run(ask_new(vo_members.asker(vo), "resource_invite", params)) if "count" in params else _cda("resource_invite", params, vo)
    lines = join_lines(answer["token"], params.get("count", 1), core=core)
    if transient:
        lines = f"until {moment(answer['expires_at'])}, a machine joins as a transient node with:\n  xos join {answer['token']}"
    _print(answer, as_json, lines)


def _transient_terms(remove_after: str | None, life: str | None, count: int | None) -> dict[str, int]:
    from xtreemos.aem.agent.commands.since import life_s
    from xtreemos.vo.model import TRANSIENT_COUNT_MAX

    try:
        return {
            "transient_s": int(parse_duration("10m" if remove_after is None else remove_after)),
            "life_s": int(life_s("90d" if life is None else life, time.time())),
            "count": TRANSIENT_COUNT_MAX if count is None else count,
        }
    except UsageError as error:
        context.fail(error)


def join_lines(token: str, count: int, *, core: bool = False) -> str:
    """Say how so many machines join with a token."""
    where = "the machine" if count == 1 else f"each of {count} machines"
    return f"on {where}, its owner says:\n  xos join {'--core ' if core else ''}{token}"


@resource.command("revoke-tokens")
def resource_revoke_tokens(as_json: Json = False, vo: Vo = None) -> None:
    """Revoke all open tokens of `xos vo node invite` and `xos up --found` (administrators). Machines that have joined stay."""
    from xtreemos.vo.client.member_calls import ask_new

    answer = context.run(ask_new(vo_members.asker(vo), "revoke_join_tokens", {}))
    _print(answer, as_json, f"join tokens revoked: {answer['revoked']}; `xos vo node list` shows the machines that have joined")


@resource.command("list")
def resource_list(as_json: Json = False, vo: Vo = None) -> None:
    """List the nodes of your VO, including those that are down."""
    rows = _cda("node_list", {}, vo)["nodes"]
    _print(rows, as_json, "\n".join(map(_node_line, rows)))


@resource.command("set")
def resource_set(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node to change.")],
    site: Site = None,
    owner: Owner = None,
    label: Labels = None,
    no_labels: Annotated[bool, typer.Option("--no-labels", help="Take all labels away.")] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Change a machine's site, owner or labels (administrators); its jobs continue. The labels replace the old ones, and `--site ''` takes the site away."""
    from xtreemos.foundation.values.attested_attributes import Attested

    if label and no_labels:
        context.fail(UsageError("--no-labels goes with no --label", "give the labels, or --no-labels"))
    if not (given := _given(site, owner, [] if no_labels else label)):
        context.fail(UsageError("nothing to change", "give --site, --owner, --label or --no-labels"))
    answer = _cda("attest_node", {"node": node, **given}, vo)
    _print(answer, as_json, f"{node} has {Attested(site=answer['site'], owner=answer['owner'], labels=tuple(answer['labels']))}")


@resource.command("remove")
def resource_remove(
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="The nodes to remove.")],
    force: Annotated[bool, typer.Option("--force", help="Also a core node that the grid needs, as another one does not answer.")] = False,
    vo: Vo = None,
    compromised: Annotated[bool, typer.Option("--compromised", help="Its keys may be stolen: refuse its checkpoints, and revoke its join token. This also works after its removal.")] = False,
    yes: Yes = False,
) -> None:
    """Take machines out of the VO (administrators)."""
    nodes = list(dict.fromkeys(nodes))
    checkpoints = " Checkpoints that were saved there can no longer be restored." if compromised else ""
    names = node_removal.named(nodes)
    files = context.run(node_removal.files_at_stake(nodes, vo)) if is_attended() and not (yes or compromised) else node_removal.SOME_FILES
    confirm(f"The jobs on {names} will be lost, and {files} become unreadable.{checkpoints} Remove {names}?", yes=yes)
    given = {name: True for name, value in (("force", force), ("compromised", compromised)) if value}  # earlier core nodes know neither
    context.run(node_removal.remove(nodes, given, vo))
