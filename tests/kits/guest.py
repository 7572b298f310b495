"""A virtual machine with Debian's stock kernel and systemd, in qemu without KVM and without a network. `tools/machines/guest.sh` builds its disk.

The host reaches the guest by one ssh connection over a serial port, and each command is a session of that connection. The guest's clock counts
instructions, so a busy host causes no timeout in there. Each guest starts from the same state, on a private copy of the disk.

`python -m kits.guest SUITE KIND` opens a root shell in a guest, and prints the value of XOS_GUEST with which tests use that guest meanwhile.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from kits.grid import ROOT, until

BOOT_S = 1200.0  # by the host's clock, as is COMMAND_S: bounds for what hangs
COMMAND_S = 1200.0
CONDITION_S = 60  # by the guest's clock
# The connection sometimes stalls until the host sends another packet. Debian's default keepalive would send one after five minutes.
KEEPALIVE_S = 5
KEEPALIVE = (f"ServerAliveInterval={KEEPALIVE_S}", f"ServerAliveCountMax={int(COMMAND_S / KEEPALIVE_S)}")
DIES_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
# Without address randomisation qemu reuses its translations, and a program starts in half the time.
KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps maxcpus=1"


class Guest:
    """A booted guest. `control` is the socket of the ssh connection to it."""

    def __init__(self, control: Path) -> None:
        self.control = control

    def words(self, *options: str) -> list[str]:
        """Return the command that opens a session as root; a script may follow."""
        return ["ssh", "-F", "none", "-S", str(self.control), "-o", "ProxyCommand=false", *options, "root@guest"]

    def sh(self, script: str, *, timeout_s: float = COMMAND_S) -> subprocess.CompletedProcess[str]:
        """Run a bash script as root; standard error is merged into the output."""
        return subprocess.run(
            [*self.words(), f"exec 2>&1\n{script}"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=timeout_s,
        )

    def out(self, script: str, *, timeout_s: float = COMMAND_S) -> str:
        """Run a bash script whose commands must all succeed, and return its output without the last newline."""
        done = self.sh(f"set -e\n{script}", timeout_s=timeout_s)
        assert done.returncode == 0, f"exit code {done.returncode} of:\n{script}\n{done.stdout}{done.stderr}"
        return done.stdout.removesuffix("\n")

    def install(self, source: Path, target: str) -> None:
        """Copy a program into the guest."""
        script = f"cat >{target} && chmod 755 {target}"
        subprocess.run([*self.words(), script], input=source.read_bytes(), check=True, timeout=COMMAND_S)

    def wait(self, condition: str) -> None:
        """Wait until a shell condition holds in the guest."""
        self.out(f"timeout {CONDITION_S} bash -c {shlex.quote(f'until {condition}; do sleep 0.2; done')}")

    def kill_xosd_for_memory(self) -> None:
        """Have the kernel's out-of-memory killer end the node's daemon, and wait until systemd has seen that and another daemon answers."""
        xosd = "pgrep -f '[m] xtreemos.node.xosd'"
        pid = self.out(xosd)
        unit = self.out(f"ps -o unit= {pid}")
        self.out(f"choom -n 1000 -p {pid}; echo f >/proc/sysrq-trigger")
        self.wait(f"dmesg | grep -q 'Killed process {pid} '")
        self.wait(f"journalctl --no-pager -u {unit} | grep -q 'killed by the OOM killer'")
        self.wait(f"{xosd} | grep -qvx {pid} && xos status")


def _built(suite: str, kind: str) -> Path:
    """Build a guest's disk and return its folder. The workers of one pytest run build it once, and each boots its own guest from it."""
    folder = ROOT / "build/vm" / suite / kind
    folder.mkdir(parents=True, exist_ok=True)
    run, record = os.environ.get("PYTEST_XDIST_TESTRUNUID", ""), folder / "built-by"
    with record.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not run or record.read_text() != run:
            subprocess.run([sys.executable, ROOT / "bench/packages.py", "vm"], check=True)
            subprocess.run([ROOT / "tools/machines/guest.sh", suite, kind], stdout=subprocess.DEVNULL, check=True)
            record.write_text(run)
    return folder


def _two_sockets(memory_mib: int) -> Iterator[str]:
    """Yield the options for two NUMA nodes, each with one core of two threads. Only one thread boots, since the others slow qemu down."""
    yield from ("-smp", "4,sockets=2,cores=1,threads=2")
    for node in (0, 1):
        yield from ("-object", f"memory-backend-ram,id=m{node},size={memory_mib // 2}M")
        yield from ("-numa", f"node,nodeid={node},memdev=m{node},cpus={2 * node}-{2 * node + 1}")


def _qemu(folder: Path, disk: Path, console: Path, memory_mib: int) -> list[str]:
    return [
        *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-nic", "none", "-no-reboot"),
        *("-accel", "tcg,tb-size=1024", "-icount", "shift=0,sleep=on", "-cpu", "Westmere", "-m", str(memory_mib)),
        *_two_sockets(memory_mib),
        *("-kernel", str(folder / "vmlinuz"), "-initrd", str(folder / "initrd.img"), "-append", KERNEL_OPTIONS),
        *("-drive", f"file={disk},format=raw,if=virtio,cache=unsafe", "-device", "virtio-rng-pci"),
        *("-serial", f"file:{console}", "-device", "virtio-serial-pci"),
        *("-chardev", "stdio,id=control,signal=off", "-device", "virtserialport,chardev=control,name=control"),
    ]


class OwnGuest(Guest):
    """A guest whose qemu this process runs, as the proxy of the ssh connection."""

    def __init__(self, control: Path, qemu: list[str], *, key: Path, console: Path) -> None:
        super().__init__(control)
        proxy = f"ProxyCommand={shlex.join([*DIES_WITH_PARENT, *qemu])}"
        options = (proxy, "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", *KEEPALIVE, "BatchMode=yes")
        self._master = [*DIES_WITH_PARENT, "ssh", "-F", "none", "-MNS", str(control), "-i", str(key)]
        self._master += [*(word for option in options for word in ("-o", option)), "root@guest"]
        self._console = console
        self._ssh: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        """Start qemu, and wait until the guest takes commands."""
        self.control.unlink(missing_ok=True)
        ssh = self._ssh = subprocess.Popen(self._master, stdin=subprocess.DEVNULL, start_new_session=True)
        until(lambda: self.control.exists() or ssh.poll() is not None, f"the boot; see {self._console}", BOOT_S)
        assert ssh.poll() is None, f"the guest did not boot; see {self._console}"

    def power_off(self) -> None:
        """Let systemd shut the guest down. The connection has no end of its own on a serial port, so it lasts until qemu exits."""
        assert self._ssh is not None
        self.sh("systemctl poweroff")  # the session may end before the command
        self._ssh.wait(BOOT_S)
        assert "Power down" in self._console.read_text(errors="replace"), f"the shutdown was cut short; see {self._console}"

    def cut_power(self) -> None:
        """End qemu at once."""
        if self._ssh is not None:
            self._ssh.terminate()
            try:
                self._ssh.wait(20)
            except subprocess.TimeoutExpired:
                self._ssh.kill()
                self._ssh.wait()


@contextlib.contextmanager
def booted(suite: str, kind: str) -> Iterator[Guest]:
    """Build and boot a guest, and power it off afterwards; with XOS_GUEST=SOCKET use that guest, which is up and stays so."""
    if kept := os.environ.get("XOS_GUEST"):
        yield Guest(Path(kept))
        return
    folder = _built(suite, kind)
    worker = os.environ.get("PYTEST_XDIST_WORKER", "main")
    console = folder / f"console-{worker}.log"
    with tempfile.TemporaryDirectory(prefix="xos-guest-") as sockets, tempfile.TemporaryFile(dir=folder) as copy:
        disk = Path(f"/proc/{os.getpid()}/fd/{copy.fileno()}")  # it has no name, so a killed run leaves nothing
        subprocess.run(["cp", "--sparse=always", folder / "disk.raw", disk], check=True)
        qemu = _qemu(folder, disk, console, 2048 if kind == "package" else 6144)
        guest = OwnGuest(Path(sockets, "ssh"), qemu, key=folder / "id_ed25519", console=console)
        try:
            guest.boot()
            guest.out("systemctl is-system-running --wait || { systemctl --failed; false; }")
            yield guest
        finally:
            guest.cut_power()


def main(suite: str, kind: str) -> int:
    """Open a shell in a new guest, which is powered off when the shell ends."""
    print("The guest is built and booted now, which takes several minutes.", flush=True)
    with booted(suite, kind) as guest:
        print(f"XOS_GUEST={guest.control}", flush=True)
        return subprocess.run(guest.words(), check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
