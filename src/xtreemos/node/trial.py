"""The trial job of `xos doctor`, `xos join` and `xos up --found`: a real sandbox, started by a jobd of its own.

That jobd is launched as a node's is, with the same bundle, crun, init and control group code. It has its own folder and its own
control group, so a running node does not notice the trial.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from xtreemos.errors import Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.doctor.requirements import judge_trial_job
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.jobd import launch, sandbox
from xtreemos.foundation.jobd.sandbox import SandboxSpec
from xtreemos.foundation.linux.cgroup_paths import cgroup_path, node_path
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows
from xtreemos.foundation.tools import SYSTEM_PATH, modules
from xtreemos.foundation.util.checks import Check, ok
from xtreemos.names import LAST_GRID_UID
from xtreemos.node.jobs.implicit_limits import THREADS_MIN
from xtreemos.node.vo.joining import say

TRIAL_S_MAX = 120.0  # it takes under a second; an emulator needs thirty times as long
END_S_MAX = 30.0
POLL_S = 0.02
JOB = "trial.1"
SCRIPT = 'echo ran > "$HOME/file" && cat "$HOME/file"'
CONTAINER = ("unshare", "--map-root-user", "--pid", "--fork", "--mount-proc")
OUTPUT = "ran\n"
T = TypeVar("T")


def run_trial_job() -> Check:
    """Run a job in a sandbox and return the row for it. Nothing is left behind."""
    return judge_trial_job(None if os.geteuid() else _try(containers=False))


def report_trial_job() -> None:
    """Run the trial job on a machine that has just entered a VO, and print the outcome. The machine stays a node either way."""
    row = run_trial_job()
    advice = "" if row.state == "ok" else "; see `xos doctor`, and keep jobs away meanwhile with `xos pause`"
    say(f"a trial job {row.detail}{advice}")


def try_containers() -> list[Check]:
    """Create a container's namespaces in a job, and return the row for that; none unless root asks."""
    if os.geteuid():
        return []
    if failure := _try(containers=True):
        effect = "Apptainer fails in jobs, unless an AppArmor profile allows it user namespaces"
        mend = "see the sysctls user.max_user_namespaces and kernel.apparmor_restrict_unprivileged_userns"
        return [Check("containers", "warn", f"failed: {failure.splitlines()[-1][:400]}", effect, mend)]
    return [ok("containers", "a job can create the namespaces of a container")]


@dataclass(frozen=True, slots=True)
class TrialJobd:
    """A jobd for trials, with its folder and the tag of its control groups."""

    peer: rpc.Peer
    folder: Path
    tag: str

    @property
    def home(self) -> Path:
        """The home of all its jobs."""
        return self.folder / "home"

    def sandbox(self, job: str, argv: tuple[str, ...], *, containers: bool = False) -> SandboxSpec:
        """Describe the sandbox of a job."""
        return SandboxSpec(
            uid=LAST_GRID_UID,
            gid=LAST_GRID_UID,
            hostname="trial",
            argv=argv,
            containers=containers,
            env=(("PATH", SYSTEM_PATH), ("HOME", str(self.home))),
            home=str(self.home),
            cwd=str(self.home),
            fifo_dir=str(self.folder / "jobs" / job / "fifo"),
            init_path=str(launch.init_path()),
            cgroup_path=cgroup_path(self.tag, job),
            system=sandbox.probe_system(),
        )

    def write_bundle(self, job: str, spec: SandboxSpec) -> Path:
        """Make a job's folder, and return its bundle."""
        (folder := self.folder / "jobs" / job).mkdir(mode=0o700)
        return sandbox.write_bundle(folder, spec)


def with_jobd(work: Callable[[TrialJobd], Awaitable[T]]) -> T:
    """Run `work` with a jobd of its own, and leave nothing behind. Raises XosError, OSError."""
    umask = os.umask(0o022)  # as a node has it: the job must get through the folders above its mount points
    try:
        with tempfile.TemporaryDirectory(prefix="xtreemos-trial.", dir="/run") as folder:
            os.mkdir(f"{folder}/home", 0o700)
            os.chown(f"{folder}/home", LAST_GRID_UID, LAST_GRID_UID)
            return asyncio.run(_with_jobd_in(Path(folder), work))
    finally:
        os.umask(umask)


async def _with_jobd_in(folder: Path, work: Callable[[TrialJobd], Awaitable[T]]) -> T:
    tag = folder.name.removeprefix("xtreemos-")  # has a dot, which no node's name has
    view = [sys.executable, "-m", "xtreemos.node.supervisor.cgroup_view", str(folder / "cgroup1")]
    command = ["setpriv", "--pdeathsig", "TERM", *view, *launch.command(folder, folder / "jobs", tag)]
    env = {**os.environ, "PYTHONPATH": str(modules())}
    jobd = await asyncio.create_subprocess_exec(*command, env=env, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, cwd="/")
    try:
        with contextlib.closing(await _connect(jobd, folder / "jobd.sock")) as peer:
            return await work(TrialJobd(peer, folder, tag))
    finally:
        with contextlib.suppress(ProcessLookupError):
            jobd.kill()
        await _remove_groups(tag)
        await jobd.wait()


async def _connect(jobd: asyncio.subprocess.Process, socket: Path) -> rpc.Peer:
    async with asyncio.timeout(TRIAL_S_MAX):
        while jobd.returncode is None:
            try:
                return await rpc.connect_unix(socket)
            except Unreachable:  # jobd does not listen yet
                await asyncio.sleep(POLL_S)
        _, said = await jobd.communicate()
    raise Unreachable(said.decode(errors="replace").strip() or f"jobd ended with exit code {jobd.returncode}")


def _try(*, containers: bool) -> str:
    """Return the reason why the job failed; empty if it ran."""
    try:
        return with_jobd(lambda jobd: asyncio.wait_for(_run_job(jobd, containers=containers), TRIAL_S_MAX))
    except XosError as error:
        return error.message
    except TimeoutError:
        return f"the job did not end in {TRIAL_S_MAX:.0f} s"
    except OSError as error:
        return str(error)


async def _run_job(jobd: TrialJobd, *, containers: bool) -> str:
    argv, output = (*(CONTAINER if containers else ()), "sh", "-c", SCRIPT), b""
    bundle = jobd.write_bundle(JOB, jobd.sandbox(JOB, argv, containers=containers))
    call = jobd.peer.open("start", {"job": JOB, "bundle": str(bundle), "cgroup": {"pids_max": THREADS_MIN}, "attach": True})
    while (frame := await call.receive()).kind is not Kind.RESULT:
        if frame.kind is Kind.DATA:
            output += frame.body
            call.send_ack(frame.stream, frame.offset + len(frame.body))
    text, end = output.decode(errors="replace"), frame.body["exit"]
    if (end["code"], text) == (0, OUTPUT):
        return ""
    how = end["reason"] or (f"signal {end['signal']}" if end["signal"] else f"exit code {end['code']}")
    return f"{text.strip() or 'no output'} ({how})"


async def _remove_groups(tag: str) -> None:
    """Kill what is left in the trial's control groups, and remove them from every hierarchy."""
    mounts = [row.place for row in mount_rows(mount_list()) if row.kind in ("cgroup", "cgroup2")]
    groups = [Path(group) for place in mounts for group, _folders, _files in os.walk(place + node_path(tag), topdown=False)]
    for group in groups:
        if (group / "cgroup.kill").exists():
            (group / "cgroup.kill").write_text("1")
    deadline = asyncio.get_running_loop().time() + END_S_MAX
    for group in groups:
        while group.exists():
            try:
                group.rmdir()
            except OSError:  # killed processes take a moment to leave
                if asyncio.get_running_loop().time() > deadline:
                    raise
                await asyncio.sleep(POLL_S)
