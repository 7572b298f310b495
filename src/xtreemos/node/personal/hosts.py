"""The other machines of a personal grid. ssh installs their software, and carries the core node's two ports to their loopback."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from xtreemos import __version__
from xtreemos.errors import Unreachable, UsageError
from xtreemos.foundation.paths import PERSONAL_VARIABLE
from xtreemos.foundation.tools import ToolMissing, ending_with_us
from xtreemos.node.gpus.device_order import LentCard
from xtreemos.node.personal import member, software
from xtreemos.node.personal.state import LOOPBACK, Host, Places
from xtreemos.transfer.wire import shown

RECONNECT_S: Final = 30
"""The pause between tunnels that fail. Servers ban clients that fail to log in every few seconds."""
WORKED_S: Final = 10
_RECONNECTING: Final = f"""
pause={RECONNECT_S}
while :; do
  began=$(date +%s); "$@" >"$0.output"; : >"$0"
  [ $(($(date +%s) - began)) -lt {WORKED_S} ] || [ ! -s "$0.output" ] || pause=0
  [ $pause -lt {WORKED_S} ] || exec sleep {RECONNECT_S}
  sleep $pause; pause=$((2 * pause + 2))
done"""
"""A tunnel that has logged in and lasted WORKED_S is tried again after 0, 2 and 6 s, before the leases of the machine's jobs expire."""
_OPTIONS: Final = (
    "BatchMode=yes",
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ControlPath=none",  # a shared connection would keep the ports after the tunnel has ended
    "RemoteCommand=none",
)
_SSH_FAILED: Final = 255
_IDENTITY: Final = "$(uname -n) $(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/net)"
_NO_FORWARD: Final = "remote port forwarding failed"


def check_destination(text: str) -> None:
    """Raise UsageError unless ssh takes this text for a destination, and not for an option."""
    if not re.fullmatch(r"\w[\w.@:%-]*", text, re.ASCII):
        raise UsageError(f"{text[:64]!r} is no machine", "write HOST or USER@HOST, and put ports and jump hosts into ~/.ssh/config")


def _command(destination: str, script: str, options: Sequence[str] = ()) -> list[str]:
    if (ssh := shutil.which("ssh")) is None:
        raise ToolMissing("ssh is not installed", "install the OpenSSH client")
    if not any(one.startswith(("-R", "-G")) for one in options):  # it would clear our own forwards, too
        options = ["-oClearAllForwardings=yes", *options]
    return [ssh, "-Tax", *(f"-o{one}" for one in _OPTIONS), *options, "--", destination, shlex.join(["sh", "-c", script])]


def _forwards(port: int) -> list[str]:
    return ["-oExitOnForwardFailure=yes", *(f"-R{LOOPBACK}:{one}:{LOOPBACK}:{one}" for one in (port, port + 1))]


def last_line(output: bytes) -> str:
    """Return the last line of another machine's output, safe for a terminal."""
    return shown(output.decode(errors="replace").strip().rpartition("\n")[2])


def why_ended(output: bytes) -> str:
    """Return the last line of the errors of ssh, with the cure if a port may be taken."""
    line = last_line(output)
    return line + " (if the port is taken: xos personal down; xos personal up --new-ports)" * (_NO_FORWARD in line)


def _run(destination: str, script: str, given: bytes | IO[bytes] = b"", options: Sequence[str] = ()) -> str:
    """Return the script's last line, because a login may print others. Raises Unreachable."""
    return last_line(_output(destination, script, given, options))


def _output(destination: str, script: str, given: bytes | IO[bytes] = b"", options: Sequence[str] = ()) -> bytes:
    stdin: dict[str, Any] = {"input": given} if isinstance(given, bytes) else {"stdin": given}
    done = subprocess.run(_command(destination, script, options), capture_output=True, check=False, **stdin)
    if done.returncode:
        hint = f"`ssh {destination}` must work without a prompt, and allow port forwarding" * (done.returncode == _SSH_FAILED)
        raise Unreachable(f"{destination}: {why_ended(done.stderr) or f'exit code {done.returncode}'}", hint)
    return bytes(done.stdout)


def _member(host: Host, verb: str, *words: str) -> str:
    return shlex.join([host.python, "-P", "-m", member.__name__, verb, host.folder, *words])


def check_no_forwards(destination: str) -> None:
    """Raise UsageError if the settings of ssh forward ports for this destination, because the tunnel would open them, too."""
    settings = subprocess.run(_command(destination, ":", ["-G"]), capture_output=True, check=False)  # `examine` reports errors
    if re.search(rb"^(local|remote|dynamic)forward ", settings.stdout, re.MULTILINE):
        hint = "write a Host alias without forwards into ~/.ssh/config, and add that"
        raise UsageError(f"your ssh settings forward ports for {destination}, and the grid would keep them open", hint)


def probe(host: Host) -> None:
    """Raise Unreachable unless the machine answers."""
    _run(host.destination, ":")


def refuses(host: Host, port: int) -> bool:
    """Tell whether the machine answers, but does not open these ports."""
    try:
        _run(host.destination, ":", options=_forwards(port))
    except Unreachable as error:
        return _NO_FORWARD in error.message
    return False


def examine(destination: str, label: str, added: Sequence[Host]) -> Host:
    """Return where a machine's node and software will be. Nothing is changed there. Raises Unreachable, UsageError."""
    python, name = shlex.quote(sys.executable), secrets.token_hex(6)
    # At this path another user of that machine could have put a program, unless the path is in the account's own home.
    version = f'case {python} in "$HOME"/*) {python} -Pc "import xtreemos; print(xtreemos.__version__)" 2>/dev/null;; esac'
    answer = _run(destination, f'v=`{version}`; echo; echo "$(uname -sm)|$v|${PERSONAL_VARIABLE}|{_IDENTITY}|$HOME"').split("|", 4)
    if len(answer) != 5 or answer[0] != f"Linux {os.uname().machine}":
        raise UsageError(f"{destination} is {answer[0]!r}, but this software is for Linux {os.uname().machine}")
    own = last_line(subprocess.check_output(["/bin/sh", "-c", f'echo "{_IDENTITY}"']))
    known = {own: "its first machine"} | {host.identity: host.destination for host in added}
    if (identity := answer.pop(3)) in known:
        raise UsageError(f"{destination} is in your grid already, as {known[identity]}", "see `xos personal status`")
    stem = answer[2] if answer[2].startswith("/") else f"{answer[3]}/.local/state/xtreemos/node"
    folder, place = f"{stem}-{name[:10]}", f"{answer[3]}/.local/share/xtreemos-{name}"
    if answer[1] == __version__:
        return Host(destination=destination, label=label, python=sys.executable, folder=folder, identity=identity)
    return Host(
        destination=destination, label=label, python=f"{place}/bin/python", folder=folder, identity=identity, software=place
    )


def install(host: Host) -> None:
    """Copy this installation to the machine. Raises Unreachable."""
    place = shlex.quote(host.software)
    missing = f"{software.PYTHON} is missing there; install it, or use the tar file of XtreemOS here, which includes Python"
    steps = [
        f"command -v {software.PYTHON} || {{ echo '{missing}' >&2; exit 1; }}",
        f"{software.PYTHON} -m venv --without-pip {place}",
    ]
    steps = ["set -e", *([f"mkdir -p {place}"] if software.has_own_python() else steps), f"tar -xof - -C {place}"]
    with tempfile.TemporaryFile() as file:
        software.pack(file)
        file.seek(0)
        _run(host.destination, "; ".join(steps), file, ["-C"])


def enrol(host: Host, token: str, port: int) -> None:
    """Have the machine join. Raises Unreachable."""
    _run(host.destination, _member(host, "enrol", host.label), token.encode(), _forwards(port))


def lend(host: Host, choice: str) -> Host:
    """Have the machine's node lend the cards that a `--gpus` names there, and return it with them. Raises Unreachable, UsageError."""
    try:
        answer = _output(host.destination, f"echo; {_member(host, 'lend', choice)}").rpartition(b"\n")[2]
    except Unreachable as error:
        if error.message.endswith("KeyError: 'lend'"):
            hint = f"renew it: xos personal remove {host.destination}, and add the machine again"
            raise UsageError(f"the copy of XtreemOS on {host.destination} is too old for --gpus", hint) from error
        raise
    try:
        return msgspec.structs.replace(host, gpus=msgspec.json.decode(answer, type=tuple[LentCard, ...]))
    except msgspec.DecodeError as error:
        raise Unreachable(f"{host.destination} answers {last_line(answer)!r} instead of a list of GPUs") from error


def wait_lent(host: Host) -> str:
    """As `gpu_choice.wait_lent`, for the machine's node. Raises Unreachable."""
    notice = _run(host.destination, f"echo; printf =; {_member(host, 'lent')}").removeprefix("=")
    return notice and f"{host.destination}: {notice}"


def protect(host: Host) -> str:
    """Have the machine's node outlive a logout there, and return a notice for the user, or ""."""
    try:
        notice = _run(host.destination, f"echo; printf =; {_member(host, 'protect')}").removeprefix("=")
    except Unreachable as error:
        return error.message
    return notice and f"{host.destination}: {notice}"


def down(host: Host) -> None:
    """Stop the machine's node. Raises Unreachable."""
    _run(host.destination, _member(host, "down"))


def keep_output(host: Host) -> str:
    """Stop the machine's node, and return the folder there that now has its jobs' logs; "" if it had none. Raises Unreachable."""
    script = f"echo; printf =; if [ -e {shlex.quote(host.folder)} ]; then {_member(host, 'keep')}; fi"
    return _run(host.destination, script).removeprefix("=")


def removal(host: Host) -> str:
    """Return the script that removes the machine's node, and the software that was installed for it."""
    script = f"if [ -e {shlex.quote(host.folder)} ]; then {_member(host, 'remove')}; fi"
    return f"{script} && rm -rf {shlex.quote(host.software)}" if host.software else script


def remove(host: Host) -> None:
    """Run `removal`. Raises Unreachable."""
    _run(host.destination, removal(host))


def service_of(host: Host) -> str:
    """Return the name of the machine's tunnel in the core node's supervisor."""
    return f"ssh.{host.label}"


def ended_mark(places: Places, host: Host) -> Path:
    """Return the file that is created when the machine's tunnel ends."""
    return places.core.run / f"{service_of(host)}.ended"


def tunnel(places: Places, host: Host, port: int) -> dict[str, Any]:
    """Return the supervisor's row for the machine's tunnel, which also starts its node after a reboot."""
    wrapper = ["/bin/sh", "-c", _RECONNECTING, str(ended_mark(places, host))]
    ssh = _command(host.destination, f"echo; exec {_member(host, 'serve', str(port))}", _forwards(port))
    agent = f"SSH_AUTH_SOCK={os.environ.get('SSH_AUTH_SOCK', '')}"  # an argument, so that a new ssh-agent renews the tunnel
    return {"name": service_of(host), "argv": [*wrapper, "env", agent, *ending_with_us("TERM"), *ssh], "renews": True}
