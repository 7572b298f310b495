"""What the node answers to sshd and to the front of ssh sessions (native/sshfront.c), on RUN/ssh.sock.

Who asks is known by the kernel (SO_PEERCRED): sshd's helper runs as sshd's own account, the front as the grid user's uid. A log-in
is judged by `Admission`, the same verifier as everywhere (revocations, audit), and by the owner's policy; both are asked once more
when a program starts: a connection may have been open for long. The program is a job like any other: same policy, slots, sandbox, listing.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import logging
import os
import pwd
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

from xtreemos.aem import interactive
from xtreemos.aem.jobspec import JobSpec, Winsize
from xtreemos.errors import ConnectionLost, PermissionRefused, RemoteError, UsageError, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Attached, Handler, ServerCall
from xtreemos.foundation.identity.accounts import Account, Accounts
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.foundation.userdb import local_names
from xtreemos.foundation.util.argument_encoding import text_of
from xtreemos.names import job_id, unix_name
from xtreemos.node.jobs.carrier_links import NearLinks
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import OwnerRefuses
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.jobs.service import NotForYou
from xtreemos.node.people.lingering import Lingering, check_not_refused
from xtreemos.node.people.seats import Seats
from xtreemos.node.people.vouching import seeded
from xtreemos.node.policy.node_policy import SshAction
from xtreemos.node.ssh.sshd import SHELL_IN_SANDBOX, command_user
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.errors import BadCredential
from xtreemos.vo.pki.admission import ADDRESS_MAX, Gated
from xtreemos.vo.pki.ssh import key_blob, parse

log = logging.getLogger(__name__)

CERTIFICATE_TYPE: Final = "ssh-ed25519-cert-v01@openssh.com"
SAME_REFUSAL_S: Final = 5.0  # sshd asks two or three times about one certificate: one line in the audit
REFUSALS_MAX: Final = 1024
HOME_S: Final = 3.0  # a log-in waits so long for the home, then goes on without
_NS_GET_NSTYPE: Final = 0xB703
_CLONE_NEWNET: Final = 0x40000000
SIGNAL_MAX: Final = 64


class Vo(Gated, Protocol):
    """What we use of a VO's runtime."""

    @property
    def audit(self) -> Audit: ...

    @property
    def is_isolated(self) -> bool: ...


class SshLogins:
    """Handlers of `ssh.*`."""

    def __init__(
        self,
        *,
        jobs: LocalJobs,
        accounts: Accounts,
        vos: Mapping[str, Vo],
        lingering: Lingering,
        allowed: Callable[[SshAction, str, str, str], None],
        seats: Seats,
        make_place: Callable[[str, str, int], object],
        home: Callable[[str, str, int], Awaitable[object]],
        as_session: Callable[[str], AbstractContextManager[None]],
        with_defaults: Callable[[JobSpec], JobSpec],
        to_cluster: Callable[[JobSpec, str], JobSpec | None] = lambda _spec, _sid: None,
    ) -> None:
        """`allowed(action, user, vo, address)` raises OwnerRefuses, and audits that, for what the owner's policy forbids."""
        self._jobs = jobs
        self._to_cluster = to_cluster
        self._as_session = as_session
        self._with_defaults = with_defaults
        self._allowed = allowed
        self._make_place = make_place
        self._home = home
        self._accounts = accounts
        self._vos = vos
        self._lingering = lingering
        self._doors = lingering.doors
        self._seats = seats
        self._links = NearLinks(jobs.paths)
        self._refused: dict[bytes, float] = {}
        self._own_network = os.stat("/proc/self/ns/net")

    def methods(self) -> dict[str, Handler]:
        """Return the table of the front's socket; every local process may connect, so each handler looks at the uid."""
        return {"ssh.principals": self.principals, "ssh.keys": self.keys, "ssh.carry": self.carry, "ssh.start": self.start, "ssh.again": self.again}

    # -- sshd's questions ------------------------------------------------------------------------------------------------

    async def principals(self, call: ServerCall) -> Any:
        """`ssh.principals {user, type, key, pid}` of sshd: `{lines}`, the one principal that sshd is to accept, or none. May be asked several times per log-in."""
        self._only_sshd(call)
        user, line = self._opened(call), _line(call)
        pid = int(call.params.get("pid") or 0)
        caller = self._judge(user, line, self._address(pid))
        if caller is None:
            return {"lines": []}
        uid = self._accounts.uid_for(caller.name, caller.vo)
        self._make_place(caller.name, caller.vo, uid)  # sshd steps into it before it starts our front
        await self._bring_home(caller, uid)
        if uid != self._accounts.uid_for(caller.name, caller.vo):  # a mapping began or ended meanwhile
            return {"lines": []}
        if not self._doors.has_room(pid, caller.vo, caller.name):
            log.warning("ssh: log-in as %s refused: the member's share of this node's connections is used up", user)
            return {"lines": []}
        self._doors.admitted(pid, caller.name, caller.sid)
        principal = unix_name(caller.name, caller.vo)
        if self._vos[caller.vo].is_isolated:
            return {"lines": [f"no-port-forwarding {principal}"]}
        try:
            self._allowed("forward", caller.name, caller.vo, caller.address)
        except OwnerRefuses:
            return {"lines": [f"no-port-forwarding {principal}"]}
        return {"lines": [principal]}

    async def _bring_home(self, caller: Caller, uid: int) -> None:
        """For `ssh -X` sshd writes into the home before it starts our front. What keeps a home away is told when the program starts."""
        try:
            async with asyncio.timeout(HOME_S):
                await self._home(caller.name, caller.vo, uid)
        except (XosError, TimeoutError) as error:
            log.info("ssh: no home yet for %s: %s", caller, error)

    async def keys(self, call: ServerCall) -> Any:
        """`ssh.keys {user, type, key, pid}` of sshd: `{lines}`, always empty: no plain key opens an account. What sshd itself did not trust is judged for the audit."""
        self._only_sshd(call)
        if call.params.get("type") == CERTIFICATE_TYPE:
            user, line = self._opened(call), _line(call)
            caller = self._judge(user, line, self._address(int(call.params.get("pid") or 0)))
            if caller is not None:
                log.info("ssh: sshd refused %s what we admit (another VO's port?)", caller)
        return {"lines": []}

    def _only_sshd(self, call: ServerCall) -> None:
        if call.caller.uid not in (0, pwd.getpwnam(command_user()).pw_uid):
            raise NotForYou(f"{call.caller} is not sshd")

    def _opened(self, call: ServerCall) -> str:
        """Return which account sshd is about to open, by the name that certificates have.

        sshd tells `UID:NAME`. The name alone would not do: `alice` may be short for `alice.demo`, or a local account.
        """
        user, _colon, name = str(call.params.get("user", "")).partition(":")
        if not (user.isascii() and user.isdecimal()):
            return user
        account = self._accounts.by_uid(int(user))
        if account and account.is_mapped:  # the local account has this uid too, and its shell runs outside the sandbox
            local = local_names() | {one.account for one in self._accounts.mappings()}
            if name in local or name not in (account.user, account.unix_name):
                account = None
        return account.unix_name if account else f"uid {user}"

    def _address(self, pid: int) -> str:
        """Where the connection comes from that the sshd `pid` serves."""
        connection = self._doors.connections.get(pid)
        return connection.address if connection else ""

    def _judge(self, user: str, line: str, address: str) -> Caller | None:
        key = hashlib.sha256(f"{user}\0{line}".encode()).digest()
        now = time.monotonic()
        if self._refused.get(key, 0.0) > now:
            return None
        vo = self._responsible(user, line)
        if vo is None:
            log.warning("ssh: log-in as %.64r refused: this node serves no such VO", user)
            return None
        try:
            caller = vo.admission.ssh(line, user, address)
            self._allowed("login", caller.name, caller.vo, caller.address)
            return caller
        except OwnerRefuses as error:
            log.info("ssh: log-in as %s refused: %s", user, error)
            return None
        except BadCredential as error:
            log.info("ssh: log-in as %.64r refused: %s", user, error)
            if len(self._refused) >= REFUSALS_MAX:
                self._refused = {one: until for one, until in self._refused.items() if until > now}
            if len(self._refused) < REFUSALS_MAX:
                self._refused[key] = now + SAME_REFUSAL_S
            return None

    def _responsible(self, user: str, line: str) -> Vo | None:
        """Whose gate judges a log-in: the VO of the account, else the one that the certificate claims, else the first."""
        name = user.rpartition(".")[2]
        if name not in self._vos:
            with contextlib.suppress(BadCredential):
                claimed = parse(key_blob(line)).key_id.split(":")
                name = claimed[1] if len(claimed) > 1 else ""
        return self._vos.get(name) or next(iter(self._vos.values()), None)

    # -- the front's calls -----------------------------------------------------------------------------------------------

    def _account(self, call: ServerCall) -> Account:
        account = self._accounts.by_uid(call.caller.uid or 0)
        if account is None or account.vo not in self._vos:
            raise NotForYou(f"{call.caller} is no user of the grid")
        return account

    async def carry(self, call: ServerCall) -> Any:
        """`ssh.carry` of a grid user: answers with a socket to the node's carrier, by which the bytes of this connection's terminal go. Without one they go by the call."""
        self._account(call)
        return Attached({}, fds=await self._links.make(call.peer))

    async def start(self, call: ServerCall) -> Any:
        """`ssh.start {auth, command, tty, rows, cols, env}` of a grid user: starts a program of an ssh session and stays its line; answers `{exit}` as jobd's attach does.

        `auth` is what sshd noted (`ExposeAuthInfo`); the certificate is judged again. Descriptors: 0, 1, 2 (without a terminal), and last the caller's
        network name space. Where people may sit down at the machine (see `seats`) it is no job: `{sit}` tells the front to be a shell itself.
        """
        account = self._account(call)
        vo = self._vos[account.vo]
        address = str((call.params.get("env") or {}).get("SSH_CONNECTION", "")).split(" ")[0][:ADDRESS_MAX]
        caller = vo.admission.ssh(_shown(call), account.unix_name, address)
        self._allowed("login", caller.name, caller.vo, caller.address)
        terminal = bool(call.params.get("tty"))
        if len(call.fds) != (1 if terminal else 4):
            raise UsageError("an ssh session comes with its streams and its network")
        network = self._network(call.fds[-1])
        spec = _spec(call, account, Winsize(_size(call, "rows"), _size(call, "cols")) if terminal else None)
        bound = self._to_cluster(spec, caller.sid)
        spec = bound or seeded(spec, caller.sid, self._jobs.node)
        sits = self._seats.is_open and not account.is_mapped and bound is None
        what: dict[str, str | int | bool] = {"address": address, "job": "" if sits else spec.job, "tty": terminal}
        await vo.audit.write(
            AuditRecord(at=int(time.time()), vo=account.vo, who=str(caller), what="ssh.open", allowed=True, detail=what)
        )
        if sits:
            self._lingering.seat(spec, os.stat(network).st_ino, account.uid)
            await self._seats.make_ready(account)
            return {"sit": 1}
        fds = () if terminal else tuple(call.fds[:3])
        spec = self._with_defaults(spec)
        with self._as_session(spec.job), self._lingering.starting(spec, os.stat(network).st_ino):
            running = await self._jobs.run(spec, attempt=1, sid=caller.sid, fds=fds, netns=network, follow={"carry": self._links.way_of(call)} if terminal else None)
        discard(call.fds, call.caller.uid)  # sshd waits for the end of the outputs, and this call may last much longer
        call.fds.clear()
        call.send_event({"type": "started", "job": running.job, "attempt": running.attempt})
        return await self._follow(running, call, {"offsets": {}})

    async def again(self, call: ServerCall) -> Any:
        """`ssh.again {job, attempt, tty, output}` of a grid user: joins a session's program again, for the front lives on while xosd is started anew. `output` terminal bytes were written."""
        account = self._account(call)
        await self._jobs.wait_life()
        job, attempt = str(call.params.get("job", "")), int(call.params.get("attempt") or 1)
        running = self._jobs.find(job, account.vo, account.user, attempt)
        return await self._follow(running, call, {"offsets": {"1": int(call.params.get("output") or 0)}, "steal": True})

    async def _follow(self, running: RunningAttempt, call: ServerCall, params: dict[str, Any]) -> Any:
        reporting = asyncio.create_task(self._report_left(running, call), name=f"left {running.key}")
        try:
            answer = await (self._attach(running, call, params) if call.params.get("tty") else self._wait(running, call))
        finally:
            reporting.cancel()
        check_not_refused(running)
        return answer

    async def _report_left(self, running: RunningAttempt, call: ServerCall) -> None:
        """Let ssh return when the program has exited, although its background processes keep the job running."""
        while running.program_exit is None:
            await self._jobs.wait_change()
        await self._lingering.enforce_caps()
        if not running.why:  # else ssh returns with the job's end, and prints the reason
            call.send_event({"type": "left", "exit": running.program_exit})

    async def _attach(self, running: RunningAttempt, call: ServerCall, params: dict[str, Any]) -> Any:
        try:
            return await self._jobs.attach(running, call, {**params, "carry": self._links.way_of(call)})
        except RemoteError as error:
            if error.code == ConnectionLost.code:  # the front comes again when its connection ends
                call.peer.close()
            raise

    def _network(self, descriptor: int) -> str:
        """Check the network that the front lives in: a connection's own, never the node's."""
        try:
            kind = fcntl.ioctl(descriptor, _NS_GET_NSTYPE)
        except OSError:
            kind = 0
        status = os.fstat(descriptor)
        if kind != _CLONE_NEWNET or (status.st_dev, status.st_ino) == (self._own_network.st_dev, self._own_network.st_ino):
            raise PermissionRefused("this account is for log-ins by ssh with a session's certificate")
        return f"/proc/{os.getpid()}/fd/{descriptor}"

    async def _wait(self, running: RunningAttempt, call: ServerCall) -> Any:
        """Wait for the end of a program that has the session's own descriptors; signals come as events."""
        running.attach(call, streams=False)
        signals = asyncio.create_task(self._signals(running, call), name=f"signals {running.key}")
        try:
            while running.verdict is None:
                await self._jobs.wait_change()
        finally:
            signals.cancel()
            running.detach(call)
        self._jobs.retire(running)
        return {"exit": running.verdict}

    async def _signals(self, running: RunningAttempt, call: ServerCall) -> None:
        while True:
            frame = await call.receive()
            number = frame.body.get("signal") if frame.kind is Kind.EVENT and isinstance(frame.body, dict) else None
            if isinstance(number, int) and 0 < number <= SIGNAL_MAX:
                try:
                    await self._jobs.signal(running, number, tree=bool(frame.body.get("tree", True)), hangup=bool(frame.body.get("hangup")))
                except XosError as error:
                    log.info("%s: signal %d: %s", running.key, number, error)


def _line(call: ServerCall) -> str:
    return f"{call.params.get('type', '')} {call.params.get('key', '')}"


def _shown(call: ServerCall) -> str:
    """The certificate of the log-in as sshd noted it: a line `publickey TYPE KEY`."""
    for row in str(call.params.get("auth", "")).splitlines():
        method, _space, line = row.partition(" ")
        if method == "publickey" and line.startswith(CERTIFICATE_TYPE):
            return line
    raise PermissionRefused("this account is for log-ins by ssh with a session's certificate")


def _size(call: ServerCall, name: str) -> int:
    value = call.params.get(name)
    return value if isinstance(value, int) and 0 < value < 10_000 else 24


def _text(value: object) -> str:
    """Return a word as the spec of a job has it; from sshfront it is bytes if it is not ASCII."""
    return text_of(value) if isinstance(value, bytes) else str(value)


def _spec(call: ServerCall, account: Account, tty: Winsize | None) -> JobSpec:
    command = _text(call.params.get("command") or "")
    env = call.params.get("env")
    return JobSpec(
        job=job_id(os.urandom(8)),
        vo=account.vo,
        user=account.user,
        argv=[SHELL_IN_SANDBOX, "-c", command] if command else [SHELL_IN_SANDBOX, "-l"],
        env={_text(name): _text(value) for name, value in env.items()} if isinstance(env, dict) else {},
        env_named=[interactive.VARIABLE],
        tty=tty,
        shown=(),
        submitted_at=time.time(),
    )
