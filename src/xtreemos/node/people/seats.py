"""People who sit down at this machine as users of the grid: at its console, by `su`, by ssh, by `xos shell`.

They get a shell of the machine, outside of any sandbox, as people with an account of its own do. So nobody may before the owner has said so, by
having PAM ask us (packaging/pam-config): that configuration is the switch, and there is no second one. PAM and the accounts' shell ask by
native/sshfront.c on RUN/ssh.sock; who asks is known by the kernel. A person is judged each time: member of the VO, not suspended, welcome to the owner.

A password goes to a new agent of the user and from there to the VO, as with `xos login`, and is kept nowhere. The agent is ours to start, since what a
log-in starts may end with it, or have a network of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import pwd
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, Protocol

from xtreemos.aem.agent.login import launcher
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.distribution import pam_hint
from xtreemos.foundation.identity.accounts import Account, Accounts
from xtreemos.foundation.linux import loopdisk
from xtreemos.foundation.linux.cgroup_paths import path_of_process
from xtreemos.foundation.linux.process_exit import stat_fields
from xtreemos.foundation.paths import SEATS, NodePaths
from xtreemos.foundation.util.shares import may_take
from xtreemos.node.jobs.service import NotForYou
from xtreemos.node.policy.node_policy import SshAction
from xtreemos.node.ssh.scope import member_scope
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.model import PublicUser
from xtreemos.vo.pki.admission import ADDRESS_MAX, Gated

log = logging.getLogger(__name__)

PAM_FOLDER: Final = Path("/etc/pam.d")
SYNC_S: Final = 5.0  # a daemon that was just started hears of its VOs' members by then
HOME_S: Final = 5.0  # somebody who sits down waits so long for the home, then goes on without
PASS_S: Final = 30.0  # between `xos shell` and the question of `su`
PASSES_MAX: Final = 1024
LOGINS_AT_ONCE: Final = 4
HANG_UP_S: Final = 5.0
SU: Final = frozenset({"su", "su-l"})  # what tells truly who calls (PAM_RUSER); of others it may be a word from afar
_START_TICKS: Final = 19  # of `stat_fields`


class Vo(Gated, Protocol):
    """What we use of a VO's runtime."""

    users: dict[str, PublicUser]
    synced: asyncio.Event

    @property
    def audit(self) -> Audit: ...


class NobodySits(PermissionRefused):
    """The owner of this machine has not enabled interactive logins. Root enables them in PAM, on Debian by `pam-auth-update --enable xtreemos`."""

    code = "nobody-sits"


def is_switched_on(front: Path, folder: Path = PAM_FOLDER) -> bool:
    """Tell whether PAM asks us, for whatever kind of log-in. Names with a dot are copies that editors and packages leave."""
    wanted = f"{front} pam"
    with contextlib.suppress(FileNotFoundError):
        for path in folder.iterdir():
            if (
                "." not in path.name
                and path.is_file()
                and any(wanted in row.partition("#")[0] for row in path.read_text(errors="replace").splitlines())
            ):
                return True
    return False


class Seats:
    """Handlers of `seat.*`."""

    def __init__(
        self,
        paths: NodePaths,
        accounts: Accounts,
        vos: Mapping[str, Vo],
        allowed: Callable[[SshAction, str, str, str], None],
        make_place: Callable[[str, str, int], object],
        home: Callable[[str, str, int], Awaitable[object]],
        gids: Callable[[str, str], tuple[int, ...]],
    ) -> None:
        """`allowed` and `make_place` as of SshLogins; `home(user, vo, uid)` has a home here; `gids(user, vo)` are the numbers of the user's groups."""
        self._paths = paths
        self._accounts = accounts
        self._vos = vos
        self._allowed = allowed
        self._make_place = make_place
        self._home = home
        self._gids = gids
        self._passes: dict[tuple[int, int], float] = {}  # (who calls `su`, whose account) -> until when
        self._threads = ThreadPoolExecutor(LOGINS_AT_ONCE, "log-ins")

    def methods(self) -> dict[str, Handler]:
        """Return the table of the front's socket; every local process may connect, so each handler looks at the uid."""
        return {"seat.login": self.login, "seat.pass": self.use_pass, "seat.account": self.account, "seat.shell": self.shell}

    @property
    def is_open(self) -> bool:
        """Whether the owner lets people sit down."""
        return self._paths.run == SEATS.parent and is_switched_on(self._paths.ssh_front)

    # -- questions of PAM ------------------------------------------------------------------------------------------------

    async def login(self, call: ServerCall) -> Any:
        """`seat.login {user, password, address}` of PAM or a grid user: logs in, and leaves an agent running in `RUN/seats/UID`. Answers as `launcher.login`."""
        account = await self._account(call)
        await self._judge(account, _address(call))
        password = call.params.get("password") or ""
        return await self._start_agent(
            account, password.decode(errors="surrogateescape") if isinstance(password, bytes) else str(password)
        )

    async def use_pass(self, call: ServerCall) -> Any:
        """`seat.pass {user, service, by}` of PAM: whether the local account `by` may be `user` without a password, by `seat.take`."""
        account = await self._account(call)
        if call.params.get("service") not in SU:
            raise NotForYou("only su tells who calls")
        uid = await _uid_of(str(call.params.get("by", "")))
        if self._passes.pop((uid, account.uid), 0.0) < time.monotonic():
            raise PermissionRefused("no session has said so")
        return {}

    async def account(self, call: ServerCall) -> Any:
        """`seat.account {user, service, address}` of PAM: judges a person who has proved to be `user`, and makes the home ready."""
        account = await self._account(call)
        vo = await self._judge(account, _address(call))
        await self.make_ready(account)
        what: dict[str, str | int | bool] = {
            "service": str(call.params.get("service", ""))[:ADDRESS_MAX],
            "address": _address(call),
        }
        record = AuditRecord(
            at=int(time.time()), vo=account.vo, who=f"user {account.user}@{account.vo}", what="seat.open", allowed=True, detail=what
        )
        await vo.audit.write(record)
        return {}

    async def shell(self, call: ServerCall) -> Any:
        """`seat.shell` of a grid user: whether the account's shell may be one."""
        await self._judge(await self._account(call), "")
        return {}

    async def _account(self, call: ServerCall) -> Account:
        """Whose account is meant: for root (PAM) the one that it names, for a grid user their own."""
        uid = call.caller.uid
        if uid == 0:
            uid = await _uid_of(str(call.params.get("user", "")))
        account = self._accounts.by_uid(uid) if uid else None
        if account is None or account.is_mapped or account.vo not in self._vos:  # a local person's logins are not ours
            raise NotForYou("this is no account of the grid")
        return account

    async def _judge(self, account: Account, address: str) -> Vo:
        """Refuse whom the VO or the owner does not want here.

        Raises:
            NobodySits, PermissionRefused, OwnerRefuses: definite, and audited. TryLater: the VO has not told yet who is a member.
        """
        if not self.is_open:
            raise NobodySits(
                "the owner of this machine has not enabled interactive logins",
                f"use `xos run` or ssh; as root: {pam_hint()}",
            )
        return await self.check_member(account, address)

    async def check_member(self, account: Account, address: str) -> Vo:
        """As `_judge`, whether or not people may sit down: the shared console gives no shell outside the sandbox."""
        vo = self._vos[account.vo]
        try:
            async with asyncio.timeout(SYNC_S):
                await vo.synced.wait()
        except TimeoutError:
            raise TryLater(f"this machine has not heard from VO {account.vo} since it was started", "see `xos status`") from None
        member = vo.users.get(account.user)
        if member is None or member.state != "active":
            why = f"{account.user} is {member.state if member else 'no member'} in VO {account.vo}"
            vo.admission.refuse(f"user {account.user}@{account.vo}", "seat", why, address)
            raise PermissionRefused(why, "ask an administrator of the VO")
        self._allowed("login", account.user, account.vo, address)
        return vo

    async def make_ready(self, account: Account) -> None:
        """Make the place of the user's agent, and have their home here if the grid has word from them for it."""
        _make_seat(account.uid)
        self._make_place(account.user, account.vo, account.uid)
        try:
            async with asyncio.timeout(HOME_S):
                await self._home(account.user, account.vo, account.uid)
        except (XosError, TimeoutError) as error:
            log.info("no home yet for %s: %s", account.unix_name, error)

    async def _start_agent(self, account: Account, secret: str, *, given: bool = False) -> dict[str, Any]:
        _make_seat(account.uid)

        def start() -> dict[str, Any]:
            return launcher.start_for(
                self._paths.dir,
                account.vo,
                account.user,
                secret,
                uid=account.uid,
                gids=self._gids(account.user, account.vo),
                given=given,
                before=member_scope(f"agent of {account.unix_name}"),
            )

        return await asyncio.get_running_loop().run_in_executor(self._threads, start)

    # -- `xos shell` -----------------------------------------------------------------------------------------------------

    async def take(self, call: ServerCall) -> Any:
        """`seat.take {uid, session}` of a user: `{account}`. The person behind the local account `uid` may open the caller's account by `su`, once, within 30 s.

        `session`: credentials of the caller's session on keys of their own, for an agent of that account, if it has none.
        """
        caller, by = call.caller, call.params.get("uid")
        account = Account(caller.name, caller.vo, self._accounts.uid_for(caller.name, caller.vo))
        if account.uid != self._accounts.grid_uid(caller.name, caller.vo):
            raise NobodySits("you run as a local account on this machine", "log in to the machine as that account")
        if not isinstance(by, int):
            raise UsageError(f"{by!r} is no uid")
        await self._judge(account, caller.address)
        now = time.monotonic()
        self._passes = {key: until for key, until in self._passes.items() if until > now}
        if not may_take(sum(uid == account.uid for _by, uid in self._passes), PASSES_MAX - len(self._passes)):
            raise TryLater("too many people are logging in at once")
        await self._start_agent(account, str(call.params.get("session", "")), given=True)
        self._passes[by, account.uid] = time.monotonic() + PASS_S
        return {"account": account.unix_name}

    # -- the end ---------------------------------------------------------------------------------------------------------

    async def revoked(self, vo: str, user: str, until: float = math.inf) -> None:
        """End what a user of a VO began here until then (seconds since 1970), but for jobs, which end by themselves."""
        uid = self._accounts.grid_uid(user, vo)
        if uid is None or not self.is_open:
            return
        for number in (signal.SIGHUP, signal.SIGKILL):
            for pid in _processes_of(uid, until):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            if number == signal.SIGHUP:
                await asyncio.sleep(HANG_UP_S)


def _address(call: ServerCall) -> str:
    return str(call.params.get("address", ""))[:ADDRESS_MAX]


async def _uid_of(name: str) -> int:
    """Return the number of an account, -1 if there is none. In a thread: the machine's other directories may be slow."""
    try:
        return (await asyncio.to_thread(pwd.getpwnam, name)).pw_uid
    except (KeyError, ValueError):  # ValueError: a NUL in it
        return -1


def _make_seat(uid: int) -> None:
    """Make the folder of a user's agent. One that has its sockets where other accounts have them stays there."""
    if os.path.isdir(f"/run/user/{uid}/xtreemos"):
        return
    SEATS.mkdir(mode=0o755, exist_ok=True)
    seat = SEATS / str(uid)
    with contextlib.suppress(FileExistsError):
        loopdisk.make_guest_folder(seat, uid)
        if os.path.ismount(seat) and f" {seat} " not in Path("/proc/1/mountinfo").read_text(errors="replace"):
            # The node has a mount namespace of its own, so logins would not see the agent's sockets.
            loopdisk.unmount(seat)


def _processes_of(uid: int, until: float) -> list[int]:
    """Return the processes of a user that began until then, without those of jobs.

    Jobs are known by their control group, which no user can enter. A seated member can make a PID namespace.
    """
    booted_at = time.time() - boot_clock_s()
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it ended while we looked
                is_theirs = os.stat(f"/proc/{name}").st_uid == uid and path_of_process(int(name)) is None
                if is_theirs and booted_at + int(stat_fields(int(name))[_START_TICKS]) / os.sysconf("SC_CLK_TCK") <= until:
                    found.append(int(name))
    return found
