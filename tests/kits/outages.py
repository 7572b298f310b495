"""Every kind of job and of file work, running side by side in a lab, and compared with a run on this machine's own disk."""

from __future__ import annotations

import contextlib
import io
import json
import shlex
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kits import file_work, images
from kits.grid import USER, Grid, until

STEPS = 200
PAUSE_S = 0.7
SETTLE_S = 240.0
PROGRAMS = {
    "work.py": Path(file_work.__file__).read_text(),
    "loop.sh": f"""trap 'pause=0' USR1; printf {file_work.PROCESS_NAME} >/proc/self/comm; pause=$2 i=0
        while [ $((i += 1)) -le $1 ]; do
            while [ $pause != 0 ]; do sleep $pause; [ $i = $1 ] || break; done
            echo $i
        done""",
    "loop.pl": f"""($steps, $pause) = @ARGV; $| = 1; $SIG{{USR1}} = sub {{ $pause = 0 }}; $0 = "{file_work.PROCESS_NAME}";
        for $i (1 .. $steps) {{
            while ($pause) {{ select undef, undef, undef, $pause; last if $i < $steps }}
            print "$i\\n";
        }}""",
}
"""Like most scripts, the two loops ignore the errors of their writes."""
WORK, LOOP = "/usr/bin/python3 -S ../work.py", "sh ../loop.sh"
SUB, SBATCH = "xos sub --on node=={node}", "$(xos batch path)/sbatch --parsable -w {node} -o out"


class Kind(NamedTuple):
    """A kind of job. `start` submits `{run}` and prints the ids. The output is in the file `out` if `start` names that, else in the logs."""

    start: str
    program: str
    processes: int = 1


KINDS = {
    **{name: Kind(f"{SUB} -- {{run}}", f"{WORK} {name}") for name in (*file_work.FILE_WORK, "idle")},
    "batch-python": Kind(f"{SBATCH} --wrap '{{run}}'", f"{WORK} prints"),
    "batch-shell": Kind(f"{SBATCH} --wrap '{{run}}'", LOOP),
    "output-option": Kind(f"{SUB} -o out -- {{run}}", "perl ../loop.pl"),
    "redirected": Kind(f"{SUB} -- sh -c '{{run}} > out'", LOOP),
    "retry-idle": Kind(f"{SUB} --retry -- {{run}}", f"{WORK} idle"),
    "retry": Kind(f"{SUB} --retry -- {{run}}", f"{WORK} append"),
    "keep": Kind(f"{SUB} --keep 20s -- {{run}}", f"{WORK} append"),
    "standby": Kind(f"{SUB} --name {{folder}} --port 8080 --standby -- sh -c '{{run}} > out; exec sleep 9999'", LOOP),
    "array": Kind(f"{SUB} --count 2 --retry -- {{run}}", f"{WORK} prints", processes=2),
    "image": Kind(f"{SUB} --image paced -- sh -c '{{run}} > out'", LOOP),
    "parallel": Kind("xos sub --nodes 2 --on 'node=={node} or node=={login}' -- {run}", f"{WORK} idle"),
    "foreground": Kind(
        "setsid -f sh -c 'xos run --node {node} -- {run} >$0.log; echo $? >$0.code' /tmp/{folder} </dev/null >/tmp/{folder}.err 2>&1",
        f"{WORK} append",
    ),
}


def undisturbed(kind: Kind) -> tuple[dict[str, bytes], bytes]:
    """Return the files and the log of a job's program that runs outside any grid."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as top:
        for name, text in PROGRAMS.items():
            Path(top, name).write_text(text)
        (folder := Path(top, "job")).mkdir()
        output = subprocess.run([*shlex.split(kind.program), str(STEPS), "0"], cwd=folder, capture_output=True, check=True).stdout
        files = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return (files | {"out": output}, b"") if " out" in kind.start else (files, output)


class Workload:
    """The jobs of `KINDS` on `node`, submitted by a login on the node `login`."""

    def __init__(self, grid: Grid, folder: str, *, node: str, login: str, user: str) -> None:
        self._grid, self._folder, self._node, self._login = grid, folder, node, login
        self._session: dict[str, Any] = {"node": login, "user": user, "timeout_s": SETTLE_S}
        self._jobs: dict[str, list[str]] = {}
        self._pids: dict[str, list[str]] = {}

    def out(self, script: str) -> str:
        return self._grid.out(f"mkdir -p ~/{self._folder} && cd ~/{self._folder} && {script}", **self._session)

    def start(self) -> None:
        """Return when every program works."""
        layout = f"/tmp/{self._folder}.oci"
        entries = [*images.programs("dash", "sleep"), images.link("bin", "usr/bin"), images.link("usr/bin/sh", "dash")]
        images.write_layout(self._grid.file(self._login, layout), "1", [images.layer(entries)], Env=["PATH=/usr/bin"])
        self.out(f"xos image add oci:{layout}:1 paced")
        for name, text in PROGRAMS.items():
            self.out(f"printf %s {shlex.quote(text)} >{name} && sync {name}")
        for name, kind in KINDS.items():
            run = f"{kind.program} {STEPS} {PAUSE_S}"
            start = kind.start.format(run=run, node=self._node, login=self._login, folder=self._folder)
            self._jobs[name] = self.out(f"mkdir {name} && cd {name} && {start}").split()
        count = sum(kind.processes for kind in KINDS.values())
        until(lambda: sum(map(len, self._processes().values())) == count, "every program works", SETTLE_S)
        self._pids = self._processes()

    def _processes(self) -> dict[str, list[str]]:
        """Return the programs' process ids by node. A shell's fork has the same name for a moment, and is left out."""
        found = {}
        for node in (self._node, self._login):
            listed = self._grid.sh(f"ps -o pid=,ppid= -C {file_work.PROCESS_NAME}", user=None, node=node).stdout.decode()
            parents = dict(line.split() for line in listed.splitlines())
            found[node] = [pid for pid, parent in parents.items() if parent not in parents]
        return found

    def wait_working(self) -> None:
        """Wait until the manager and the nodes agree that all jobs run, and check that the programs are still the first ones."""

        def is_working() -> bool:
            done = self._grid.sh("xos ps --json", **self._session)
            rows = json.loads(done.stdout or "[]")
            return bool(rows) and not done.stderr and all(row["state"] == "running" and not row.get("waits_for") for row in rows)

        until(is_working, "all jobs run", SETTLE_S)
        assert self._processes() == self._pids

    def finish(self) -> None:
        """Let the programs hurry to their ends, and compare their exit codes, files and logs."""
        self.wait_working()
        for node, pids in self._pids.items():
            self._grid.out(f"for pid in {' '.join(pids)}; do kill -USR1 $pid; done", user=None, node=node)
        until(lambda: not any(self._processes().values()), "every program has ended", SETTLE_S)
        differences = {}
        for name, kind in KINDS.items():
            files, log = undisturbed(kind)
            logs, found = self._logs(name), self._files(name)
            wrong = [path for path in files.keys() | found.keys() if files.get(path) != found.get(path)]
            if wrong or any(one != log.decode() for one in logs):
                differences[name] = ({path: found.get(path) for path in wrong}, logs)
        assert not differences

    def _logs(self, name: str) -> list[str]:
        """Wait until the jobs of a kind have succeeded, and return their standard output."""
        if name == "standby":  # a service never ends
            self.out(f"xos kill {self._jobs[name][0]}")
            return []
        if name == "foreground":
            assert until(lambda: self.out(f"cat /tmp/{self._folder}.code || true"), "`xos run` has ended") == "0\n"
            return [self.out(f"cat /tmp/{self._folder}.log")]
        if KINDS[name].start.startswith(SBATCH):
            state = f"$(xos batch path)/sacct -nXP -o State -j {self._jobs[name][0]}"
            until(lambda: self.out(state) == "COMPLETED\n", f"{name} has completed")
            return []
        return [self.out(f"xos wait {job} && xos logs {job}") for job in self._jobs[name]]

    def _files(self, name: str) -> dict[str, bytes]:
        done = self._grid.sh(f"tar c -C ~/{self._folder}/{name} .", **self._session)
        assert done.returncode == 0, done.stderr
        with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
            return {one.name.removeprefix("./"): archive.extractfile(one).read() for one in archive if one.isfile()}


@contextlib.contextmanager
def unharmed(grid: Grid, folder: str, *, node: str = "n2", login: str = "n3", user: str = USER) -> Iterator[Workload]:
    """Run all kinds of job during the block, and check afterwards that its faults have only paused them."""
    workload = Workload(grid, folder, node=node, login=login, user=user)
    try:
        workload.start()
        yield workload
        workload.finish()
    finally:
        print(grid.sh("xos ps -a", node=login, user=user).stdout.decode())
