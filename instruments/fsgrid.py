"""A small file system of real processes on this machine, without a grid: MRCs, OSDs, some mounts, each mount "a node" of its own.

The directory is a folder; every server is reached by its Unix socket from everywhere. Root only. Use it as a context manager: whatever happens,
mounts, processes and (if it made it) the folder are gone afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import IO, Any, Self

import msgspec

from xtreemos.fabric import rpc
from xtreemos.foundation.linux.process_exit import is_ending, stat_fields
from xtreemos.foundation.releases import Feature
from xtreemos.xtreemfs.fuse.constants import MINOR_VARIABLE
from xtreemos.xtreemfs.fuse.keeping import ENV, Keeper
from xtreemos.xtreemfs.model import VolumePolicy, VolumeRecord
from xtreemos.xtreemfs.protocol import calls, messages
from xtreemos.xtreemfs.protocol.repair import Lacking, Repairs

LOG_LINES_SHOWN = 10
READY_S = 60.0
END_S = 30.0
FROZEN_S = 3.0  # longer than writers wait for a server that has one of several copies
VO = "fsgrid"
USER = "tester"


class Process:
    """One of our processes: started, killed, paused, started again with the same words."""

    def __init__(self, words: list[str], log: Path, *, ready: str = "") -> None:
        self.words = words
        self.python = sys.executable
        """That of another checkout runs the process in another version."""
        self.env: dict[str, str] = {}
        """What it gets beside our environment."""
        self.log = log
        self._ready = ready
        self.keeper: Keeper | None = None
        """What it keeps outlives it (see `fuse.keeping`), as on a node with a supervisor."""
        self._popen: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """Its process id; 0 if it does not run."""
        return self._popen.pid if self._popen is not None and self._popen.poll() is None else 0

    def start(self) -> None:
        """Start it; returns when it said that it is ready, if it does say so."""
        if self._popen is not None and self._popen.stdout is not None:
            self._popen.stdout.close()
        with self.log.open("ab") as log:
            self._popen = self.launch(log)
        if self._ready:
            self._wait_ready()

    @property
    def is_new(self) -> bool:
        """Whether it has never been started."""
        return self._popen is None

    def launch(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Create the process."""
        kept = self.keeper.filenos() if self.keeper is not None else ()
        return subprocess.Popen(
            [self.python, "-m", *self.words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
            cwd="/",
            pass_fds=kept,
            env={**os.environ, **self.env, ENV: ",".join(map(str, kept))},
        )

    def _wait_ready(self) -> None:
        assert self._popen is not None
        assert self._popen.stdout is not None
        readable, _w, _x = select.select([self._popen.stdout], [], [], READY_S)
        line = self._popen.stdout.readline().decode() if readable else ""
        if line.strip() != self._ready:
            self.kill()
            raise RuntimeError(f"{self.words[0]} did not start:\n{self.text()[-3000:]}")

    def text(self) -> str:
        """What it has logged."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def send(self, number: int) -> None:
        """Send it a signal, if it runs."""
        if pid := self.pid:  # asked once: it may end now, and `kill 0` would be for our own process group
            os.kill(pid, number)

    def kill(self) -> None:
        """End it at once."""
        self.send(signal.SIGKILL)
        if self._popen is not None:
            self._popen.wait(END_S)
            if self._popen.stdout is not None:
                self._popen.stdout.close()

    def pause(self) -> None:
        """Freeze it."""
        self.send(signal.SIGSTOP)

    def resume(self) -> None:
        """Let it go on."""
        self.send(signal.SIGCONT)

    def stop(self) -> int:
        """End it in good order; return its exit code. It is killed after END_S."""
        if self._popen is None:
            return 0
        self.resume()
        self.send(signal.SIGTERM)
        try:
            return self._popen.wait(END_S)
        except subprocess.TimeoutExpired:
            self.kill()
            return -signal.SIGKILL


class MountProcess(Process):
    """One mount. `path` is where; `node` the name of its node."""

    def __init__(self, node: str, path: Path, words: list[str], log: Path, control: Path) -> None:
        super().__init__(words, log, ready="mounted")
        self._held: list[subprocess.Popen[bytes]] = []
        """Killed, and held by the kernel until a later one has answered."""
        self.node = node
        self.path = path
        self.control = control

    def start(self) -> None:
        """See `Process`."""
        if self.keeper is None:
            _unmount(self.path)
            self.path.mkdir(parents=True, exist_ok=True)
        super().start()

    def kill(self) -> None:
        """See `Process`; what is left of the mount goes, too: first, for what waits there for an answer may hold the process."""
        self.send(signal.SIGKILL)
        if self.keeper is not None:
            self.keeper.close()
            self.keeper = None
        _unmount(self.path)
        super().kill()
        for held in self._held:
            held.wait(END_S)
        self._held = []

    def begin_keeping(self) -> None:
        """Start it anew, so that its mount will outlive it."""
        self.stop()
        self.keeper = Keeper.made()
        self.start()

    def kill_and_restart(self, number: int = signal.SIGKILL, *, meanwhile: Callable[[], None] = lambda: None) -> None:
        """What the supervisor of a node does about a mount process that was killed, or (SIGHUP) hands over."""
        assert self._popen is not None
        self.send(number)
        wait_for(lambda: is_ending(self._popen.pid), "the end of the mount process")
        self._held = [held for held in (*self._held, self._popen) if held.poll() is None]
        meanwhile()
        super().start()

    def ask(self, method: str, params: Mapping[str, Any] | None = None) -> Any:
        """Make a call on its control socket."""
        return ask(self.control, method, params)


def ask(socket: Path, method: str, params: Mapping[str, Any] | None = None) -> Any:
    """Make one call on a server's socket. NoConnection: no server has listened there within READY_S."""

    async def call() -> Any:
        peer = await _connect(socket)
        try:
            return await peer.call(method, dict(params or {}), timeout_s=60)
        finally:
            peer.close()

    return asyncio.run(call())


async def _connect(socket: Path) -> rpc.Peer:
    """Connect as soon as the server listens; `Process.start` returns earlier."""
    end = time.monotonic() + READY_S
    while True:
        try:
            return await rpc.connect_unix(socket)
        except rpc.NoConnection:
            if time.monotonic() > end:
                raise
        await asyncio.sleep(0.02)


def _unmount(path: Path) -> None:
    """Take a mount away, also one whose daemon is dead; without asking the mount anything. A program that waits for an answer gets an error."""
    subprocess.run(
        ["umount", "-f", "-l", str(path)], check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=END_S
    )


class FsGrid:
    """See the module. `mounts`: one for each, on nodes c1, c2, ..., or with `together` beside the OSDs; OSDs and MRCs are on nodes n1, n2, ...

    `volume`: made at the first MRC and mounted; "": none is made, and the folder of all volumes is mounted, as on a node at /xos/VO.
    `passthrough`: on n1 files of that node of so many bytes are read by the kernel itself, as in release 0.3 (its MRC takes all mounts for its own node's); None: none are.
    `fuse_minors`: node of a mount -> the older protocol that it speaks.
    """

    def __init__(
        self,
        *,
        osds: int = 1,
        mrcs: int = 1,
        mounts: int = 1,
        volume: str = "vol",
        policy: VolumePolicy | None = None,
        folder: Path | None = None,
        verbose: bool = False,
        together: bool = False,
        passthrough: int | None = None,
        fuse_minors: Mapping[str, int] | None = None,
    ) -> None:
        self._fuse_minors = fuse_minors or {}
        self._own = folder is None
        self.folder = folder or Path(tempfile.mkdtemp(prefix="xos-fsgrid-", dir="/var/tmp"))
        self.volume = volume
        self._policy = policy or VolumePolicy()
        self._verbose = verbose
        self._letter = "n" if together else "c"
        self._passthrough = [] if passthrough is None else ["--passthrough", str(passthrough)]
        self.directory = self.folder / "dir"
        nodes = [f"n{number}" for number in range(1, max(osds, mrcs) + 1)]
        self.mrcs = [self._server("mrc", node, "--folder", str(self.folder / f"mrc-{node}")) for node in nodes[:mrcs]]
        self.mrc = self.mrcs[0]
        self.copies: list[Process] = []
        self.osds = [self._server("osd", node, "--disk", str(self.folder / f"disk-{node}")) for node in nodes[:osds]]
        self.mounts = [self._mount(f"{self._letter}{number}") for number in range(1, mounts + 1)]

    @property
    def mrc_socket(self) -> Path:
        """Where the first MRC listens."""
        return self.folder / "mrc-n1.socket"

    def add_copies(self, group: str, *nodes: str, python: str = sys.executable) -> list[Process]:
        """Have servers on other nodes that keep a copy of the names of node `group`, and may take its place. They end with the others."""
        made = []
        for node in nodes:
            folder = self.folder / f"mrc-{group}-{node}"
            words = ["xtreemos.xtreemfs.mrc", "--vo", VO, "--node", node, "--group", group, "--folder", str(folder),
                     "--directory", str(self.directory), "--socket", f"{folder}.socket"]  # fmt: skip
            made.append(Process(words, folder.with_suffix(".log")))
            made[-1].python = python
            made[-1].start()
        self.copies += made
        return made

    def osd_socket(self, node: str) -> Path:
        """Where an OSD listens."""
        return self.folder / f"osd-{node}.socket"

    def _server(self, kind: str, node: str, *store: str) -> Process:
        words = [f"xtreemos.xtreemfs.{kind}", "--vo", VO, "--node", node, *store,
                 "--directory", str(self.directory), "--socket", str(self.folder / f"{kind}-{node}.socket")]  # fmt: skip
        return Process(words, self.folder / f"{kind}-{node}.log")

    def _mount(self, node: str) -> MountProcess:
        path, control, passthrough = (
            self.folder / node,
            self.folder / f"{node}.control",
            self._passthrough if node == "n1" else [],
        )
        words = ["xtreemos.xtreemfs.client", str(path), "--vo", VO, "--node", node, "--directory", str(self.directory),
                 "--volume", self.volume, "--root", "--allow-devices", "--control", str(control), *passthrough]  # fmt: skip
        mounted = MountProcess(node, path, words + ["--verbose"] * self._verbose, self.folder / f"{node}.log", control)
        if node in self._fuse_minors:
            mounted.env[MINOR_VARIABLE] = str(self._fuse_minors[node])
        return mounted

    def add_mount(self, *words: str) -> MountProcess:
        """Mount once more, as another node; `words` are further arguments."""
        self.mounts.append(self._mount(f"{self._letter}{len(self.mounts) + 1}"))
        self.mounts[-1].words += words
        self.mounts[-1].start()
        return self.mounts[-1]

    @property
    def paths(self) -> list[Path]:
        """Where the mounts are."""
        return [mounted.path for mounted in self.mounts]

    # -------------------------------------------------------------------------------------------------------------- life

    def start(self) -> Self:
        """Start everything, make the volume, mount it."""
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / "settings.json").write_bytes(msgspec.json.encode({"oldest_release": str(Feature.ENCRYPTION.since)}))
        for osd in self.osds:
            Path(osd.words[osd.words.index("--disk") + 1]).mkdir(exist_ok=True)
        for servers in (self.mrcs, self.osds):  # an OSD reads the MRCs' keys at its start, and an MRC reads the OSDs when it makes a volume
            for server in servers:
                server.start()
            for server in servers:
                wait_for((self.directory / f"{server.log.stem.replace('-', '.')}.json").exists, server.log.stem)
        if self.volume:
            self.make_volume(self.volume)
        for mounted in self.mounts:
            mounted.start()
        if self.mounts and self.volume:
            os.chown(self.mounts[0].path, 0, 0)
        return self

    def make_volume(self, name: str, mrc: str = "n1") -> VolumeRecord:
        """Make a volume at the MRC of a node."""
        return asyncio.run(self._make_volume(name, mrc))

    async def _make_volume(self, name: str, mrc: str) -> VolumeRecord:
        peer = await rpc.connect_unix(self.folder / f"mrc-{mrc}.socket")
        try:
            actor, *_more = await peer.call("mrc.act", calls.params(messages.Act(f"local:{USER}".encode())))
            usual = msgspec.to_builtins(VolumePolicy())  # an MRC of an earlier version refuses fields that it does not know
            newer = {key for key in ("disks", "verify", "site_replicas", "volatile", "encrypt") if getattr(self._policy, key) == usual[key]}
            policy = {key: value for key, value in msgspec.to_builtins(self._policy).items() if key not in newer}
            message = messages.MakeVolume(messages.Who(actor), name, "shared", 0o755, policy)
            return msgspec.convert(await peer.call("mrc.mkvol", calls.params(message)), VolumeRecord)
        finally:
            peer.close()

    def close(self) -> None:
        """End everything."""
        with contextlib.ExitStack() as last:
            if self._own:
                last.callback(shutil.rmtree, self.folder, ignore_errors=True)
            for process in (*self.copies, *self.mrcs, *self.osds):
                last.callback(process.kill)
            for mounted in self.mounts:
                last.callback(_unmount, mounted.path)
                last.callback(mounted.kill)
            for mounted in self.mounts:
                mounted.resume()
                mounted.send(signal.SIGTERM)
            for mounted in self.mounts:
                mounted.stop()
            for process in (*self.copies, *self.mrcs, *self.osds):
                process.stop()

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            if error is not None:  # the logs go with the folder
                for name, text in self.logs():
                    error.add_note("\n  ".join([f"The log of {name} ends with:", *text.splitlines()[-LOG_LINES_SHOWN:]]))
        finally:
            self.close()

    def logs(self) -> Iterator[tuple[str, str]]:
        """(name, text) of every process's log."""
        for path in sorted(self.folder.glob("*.log")):
            yield path.stem, path.read_text(errors="replace")


def wait_for(condition: Any, what: str, timeout_s: float = READY_S) -> None:
    """Wait until `condition()` is true; RuntimeError names `what` if it does not become so."""
    end = time.monotonic() + timeout_s
    poll = select.poll()
    while not condition():
        if time.monotonic() > end:
            raise RuntimeError(f"{what}: not ready after {timeout_s:g} s")
        poll.poll(20)


@contextlib.contextmanager
def repairing(grid: FsGrid) -> Iterator[None]:
    """Freeze one OSD after the other for some seconds, so that copies are struck out and made anew all the time; how many goes to standard error."""
    over = threading.Event()

    def freeze() -> None:
        for osd in itertools.cycle(grid.osds):
            osd.pause()
            over.wait(FROZEN_S)
            osd.resume()
            if over.wait(2 * FROZEN_S):
                return

    thread = threading.Thread(target=freeze, name="freezing")
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
    sys.stderr.write(f"{calls.answer_of(ask(grid.mrc_socket, 'mrc.repairs', calls.params(Repairs())), Lacking).copied} copies were made anew\n")


def carry_out(grid: FsGrid, command: Sequence[str]) -> int:
    """Run a command with `{1}`, `{2}`, ... for the mounts; return its exit code, or 1 if a process of ours broke meanwhile.

    What each process needed goes to standard error: CPU seconds, MiB at the begin and at the end.
    """
    processes = {server.log.stem: server for server in (*grid.mrcs, *grid.osds)} | {
        mounted.node: mounted for mounted in grid.mounts
    }
    before = {name: usage(process.pid) for name, process in processes.items()}
    words = [word.format("", *grid.paths) for word in command]
    code = subprocess.run(words, check=False).returncode
    for name, process in processes.items():
        if not process.pid:
            sys.stderr.write(f"{name} has ended\n")
            code = 1
            continue
        cpu_s, mib = usage(process.pid)
        sys.stderr.write(f"{name}: {cpu_s - before[name][0]:.0f} s of CPU, {before[name][1]} MiB then {mib} MiB\n")
    for mounted in grid.mounts:
        if mounted.pid and (bugs := mounted.ask("fs.status")["bugs"]):
            sys.stderr.write(f"{mounted.node}: {bugs} faults inside\n")
            code = 1
    for name, text in grid.logs():
        if "Traceback" in text:
            sys.stderr.write(f"{name} logged:\n{text[max(0, text.index('Traceback') - 300) :][:3000]}\n")
            code = 1
    return code


def usage(pid: int) -> tuple[float, int]:
    """What a process has used: seconds of CPU, and the MiB that it has now."""
    fields = stat_fields(pid)
    pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), pages >> 8


def main(argv: Sequence[str]) -> int:
    """Run one until a line comes on standard input, or as long as a command does."""
    parser = argparse.ArgumentParser(
        prog="python -m instruments.fsgrid",
        description="A small file system of real processes on this machine, with one volume mounted at several places.",
    )
    parser.add_argument("--mounts", type=int, default=1)
    parser.add_argument("--osds", type=int, default=1)
    parser.add_argument("--width", type=int, default=1, help="OSDs that each file is striped over")
    parser.add_argument(
        "--object-kib",
        type=int,
        default=VolumePolicy().object_bytes >> 10,
        help="bytes of one file that follow one another on an OSD",
    )
    parser.add_argument("--ahead", action="store_true", help="names are made asynchronously")
    parser.add_argument("--copies", type=int, default=1, help="of each file, on so many OSDs at least")
    parser.add_argument("--encrypt", action="store_true", help="the volume is encrypted")
    parser.add_argument("--repairs", action="store_true", help="while the command runs, copies are lost and made anew")
    parser.add_argument("command", nargs="*", help="what to run, with {1} for the first mount and so on; the exit code is its own")
    said = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that mounts, processes and folders go
    with FsGrid(
        mounts=said.mounts,
        osds=max(said.osds, said.copies + said.repairs),
        policy=VolumePolicy(width=said.width, object_bytes=said.object_kib << 10, ahead=said.ahead, copies=said.copies, encrypt=said.encrypt),
    ) as grid:
        if said.command:
            with repairing(grid) if said.repairs else contextlib.nullcontext():
                return carry_out(grid, said.command)
        sys.stdout.write(f"{grid.folder}\n{' '.join(map(str, grid.paths))}\n")
        sys.stdout.flush()
        sys.stdin.readline()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
