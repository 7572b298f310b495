"""The process that stands for a kernel, with `xos run` replaced by the program itself and the kernel by one that echoes: what Jupyter relies on."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time

import pytest

from kits.grid import ROOT
from xtreemos.adapters.jupyter.far import PORTS

XOS = '#!/bin/sh\nwhile [ "$1" != -- ]; do shift; done\nshift 2\nXOS_NODE=n7 exec python3 -I -S "$@"\n'  # a node's Python lacks this package
KERNEL = """
import json, os, selectors, signal, socket, sys, threading
signal.signal(signal.SIGINT, lambda *_: print("interrupted", file=sys.stderr, flush=True))
signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
found, chosen = json.load(open(sys.argv[1])), selectors.DefaultSelector()
for name in found["names"]:
    chosen.register(socket.create_server((found["ip"], found[name])), selectors.EVENT_READ)
print("key", found["key"], "JUPYTERHUB_API_TOKEN" in os.environ, os.getpgrp() == os.getpid(), file=sys.stderr, flush=True)
while True:
    for key, _ in chosen.select():
        if key.data is None:
            chosen.register(key.fileobj.accept()[0], selectors.EVENT_READ, "program")
        elif data := key.fileobj.recv(1 << 16):
            flood = data == b"flood"
            threading.Thread(target=key.fileobj.sendall, args=[bytes(20 << 20) if flood else data]).start()
        else:
            chosen.unregister(key.fileobj)
            key.fileobj.close()
"""


class Kernel:
    """The process as Jupyter starts it."""

    def __init__(self, folder, *command: str, transport: str = "tcp", parent: int = 0, xos: str = XOS) -> None:
        self.folder = folder
        (folder / "xos").write_text(xos)
        (folder / "xos").chmod(0o755)
        (folder / "kernel.py").write_text(KERNEL)
        held = [socket.create_server(("127.0.0.1", 0)) for _ in PORTS]
        self.ports = [one.getsockname()[1] for one in held]
        for one in held:
            one.close()
        ip = "127.0.0.1" if transport == "tcp" else str(folder / "ipc")
        said = {**dict(zip(PORTS, self.ports, strict=True)), "ip": ip, "transport": transport, "key": "k1", "names": PORTS}
        self.file = folder / "connection.json"
        self.file.write_text(json.dumps(said))
        env = {
            **os.environ,
            "PATH": f"{folder}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT / "src"),
            "JUPYTERHUB_API_TOKEN": "secret",
        }
        env["JPY_PARENT_PID"] = str(parent or os.getpid())
        self.line, theirs = socket.socketpair()
        self.line.settimeout(30)
        words = [
            sys.executable,
            "-m",
            "xtreemos.adapters.jupyter.near",
            str(self.file),
            "--",
            *(command or ("python3", str(folder / "kernel.py"), str(self.file))),
        ]
        self.log = folder / "log"
        with theirs, self.log.open("wb") as log:
            self.process = subprocess.Popen(words, env=env, stdin=theirs, stderr=log, start_new_session=True)

    def told(self):
        return json.loads(self.line.makefile().readline() or "null")

    def connect(self, port: int) -> socket.socket:
        one = socket.create_connection(("127.0.0.1", self.ports[port]), timeout=30)
        one.settimeout(30)
        return one

    def wait_log(self, text: str) -> None:
        end = time.monotonic() + 30
        while text not in self.log.read_text():
            assert time.monotonic() < end, self.log.read_text()
            time.sleep(0.02)


@pytest.fixture
def start(tmp_path):
    made = []

    def one(*words, **how):
        made.append(Kernel(tmp_path, *words, **how))
        return made[-1]

    yield one
    for kernel in made:
        kernel.process.kill()
        kernel.process.wait()
        kernel.line.close()


def read(sock, size):
    data = bytearray()
    while len(data) < size:
        data += sock.recv(1 << 20) or pytest.fail("the connection ended")
    return data


def test_ports_lead_to_the_kernel_and_signals_too(start):
    kernel = start()
    assert kernel.told() == {"node": "n7"}
    kernel.wait_log("key k1 False True")  # no secret of the server's goes along
    with kernel.connect(0) as shell, kernel.connect(1) as output, kernel.connect(4) as heart:
        output.sendall(b"flood")  # nobody reads that
        for one in (shell, heart):
            one.sendall(b"beat")
            assert read(one, 4) == b"beat"
        kernel.process.send_signal(signal.SIGINT)
        kernel.wait_log("interrupted")
        assert read(output, 20 << 20) == bytes(20 << 20)
    kernel.process.send_signal(signal.SIGTERM)
    assert kernel.process.wait(30) == 7


def test_unix_sockets_for_machines_with_other_users(start):
    kernel = start(transport="ipc")
    assert kernel.told() == {"node": "n7"}
    with socket.socket(socket.AF_UNIX) as shell:
        shell.connect(f"{kernel.folder}/ipc-{kernel.ports[0]}")
        shell.sendall(b"beat")
        assert read(shell, 4) == b"beat"


def test_the_kernel_ends_with_whoever_wanted_it(start):
    jupyter = subprocess.Popen(["sleep", "100"])
    kernel = start(parent=jupyter.pid)
    assert kernel.told() == {"node": "n7"}
    with kernel.connect(0) as shell:
        jupyter.kill()
        jupyter.wait()
        assert kernel.process.wait(30) == 1
        assert shell.recv(1) == b""


def test_a_killed_process_takes_its_kernel_along(start, tmp_path):
    kernel = start(
        "sh", "-c", f'echo $$ > {tmp_path}/pid; exec python3 {tmp_path}/kernel.py "$0"', str(tmp_path / "connection.json")
    )
    assert kernel.told() == {"node": "n7"}
    there = os.pidfd_open(int((tmp_path / "pid").read_text()))
    kernel.process.kill()
    end = time.monotonic() + 30
    while time.monotonic() < end:
        try:
            signal.pidfd_send_signal(there, 0)
        except ProcessLookupError:
            break
        time.sleep(0.02)
    else:
        pytest.fail("the kernel lives on")
    os.close(there)


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (["nosuchkernel"], "no kernel on n7: nosuchkernel: No such file or directory"),
        (["python3", "-m", "nosuchmodule"], "No module named nosuchmodule; install it in a venv in your home"),
        (["sh", "-c", "exit 3"], "no kernel on n7: it ended with exit code 3"),
    ],
)
def test_a_kernel_that_does_not_start_says_why(start, command, why):
    kernel = start(*command)
    assert why in kernel.told()["error"]
    assert kernel.process.wait(30) == 75


def test_a_node_that_says_something_else_is_refused(start):
    kernel = start(xos="#!/bin/sh\nprintf '%01000d' 0; exec cat > /dev/null")
    assert "a frame of" in kernel.told()["error"]
    assert kernel.process.wait(30) == 1


def test_bad_words_are_refused(tmp_path):
    def refused(*words):
        done = subprocess.run([sys.executable, "-m", "xtreemos.adapters.jupyter.near", *words], env={**os.environ, "PYTHONPATH": str(ROOT / "src")}, capture_output=True, check=False, text=True, stdin=subprocess.DEVNULL)  # fmt: skip
        assert done.returncode == 2
        return done.stderr

    (tmp_path / "bad").write_text('{"ip": 7}')
    assert "no connection file" in refused(str(tmp_path / "bad"), "--", "x")
    assert "what to run is missing" in refused(str(tmp_path / "bad"))
