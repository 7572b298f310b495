"""The batch scripts of tests/slurm_scripts: their format, and how all of them are run on one batch system.

The README of that folder describes the format.
"""

from __future__ import annotations

import io
import re
import tarfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "slurm_scripts"
RUN_S = 420
"""A job that has not ended by then is reported in the state that it has."""
SESSIONS_AT_ONCE = 8
_RUN = f"""
umask 022; rm -rf ~/scripts; mkdir ~/scripts && cd ~/scripts && tar x || exit
export END=$(($(date +%s) + {RUN_S}))
ls | xargs -P {SESSIONS_AT_ONCE} -I NAME bash -c 'cd NAME
  SBATCH_ACCOUNT=NAME timeout $((END - $(date +%s))) bash .session </dev/null >.stdout 2>.stderr; echo $? >.exit'
until queue=$(squeue -h) && [ -z "$queue" ] || [ $(date +%s) -gt $END ]; do sleep 3; done
"""
_ON_SLURM = "scontrol -o show job"  # the lab's Slurm has no accounting database
_ON_GRID = "sacct -nPX -S now-1hour -o account,jobname,jobid,state,exitcode"
_VARYING = (
    (r"\b(slurm-|batch job |JOB |StepId=|STEP )\d+", r"\1ID"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d", "TIME"),
    (r"slurmstepd-\w+", "slurmstepd"),
    (r"\b[cnp][012]\b", "HOST"),
    (r"\S*/slurm_script", "SCRIPT"),
)


@dataclass(frozen=True)
class Script:
    """One file of the folder."""

    name: str
    text: str

    def _marked(self, marks: str) -> list[str]:
        return re.findall(rf"(?m)^#[{marks}] (.*)$", self.text)

    @property
    def session(self) -> str:
        """The commands that the user types."""
        return "\n".join(self._marked(">")) or "sbatch job.sh"

    @property
    def differences(self) -> list[str]:
        """The rows of the manual that allow this script another result than Slurm's."""
        return re.findall(r"(?m)^# Differs: (.*)$", self.text)

    @property
    def on_slurm(self) -> list[str]:
        return self._marked("-=")

    @property
    def on_grid(self) -> list[str]:
        return self._marked("+=")


SCRIPTS = [Script(path.stem, path.read_text(encoding="utf-8")) for path in sorted(FOLDER.glob("*.sbatch"))]


@dataclass(frozen=True)
class Result:
    """What a script has left. `remarks` is the standard error of its session, whose wording is not compared."""

    lines: list[str]
    remarks: str


def run(scripts: Sequence[Script], shell: Callable[[str, bytes], bytes], *, is_slurm: bool) -> dict[str, Result]:
    """Run the scripts side by side, and return their results by name. `shell` takes bash text and its input, and returns its output."""
    ending = f"{_ON_SLURM if is_slurm else _ON_GRID} >.jobs\nscancel --me\ntar c --warning=no-file-changed .; [ $? -le 1 ]"
    with tarfile.open(fileobj=io.BytesIO(shell(_RUN + ending, _archive(scripts)))) as archive:
        files = {
            one.name.removeprefix("./"): (one.mode, stream.read().decode(errors="backslashreplace"))
            for one in archive
            if (stream := archive.extractfile(one))
        }
    jobs = sorted(map(_slurm_job if is_slurm else _grid_job, files[".jobs"][1].splitlines()))
    results = {}
    for script in scripts:
        own = {name.partition("/")[2]: file for name, file in files.items() if name.startswith(f"{script.name}/")}
        lines = [f"$ {line}" for line in own[".stdout"][1].splitlines()] + [f"$ exit {own['.exit'][1].strip()}"]
        lines += [line for account, line in jobs if account == script.name]
        results[script.name] = Result([*map(_steady, lines), *_file_lines(own)], own[".stderr"][1])
    return results


def _archive(scripts: Iterable[Script]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for script in scripts:
            for name, text in (("job.sh", script.text), (".session", script.session)):
                entry = tarfile.TarInfo(f"{script.name}/{name}")
                entry.size = len(text.encode())
                archive.addfile(entry, io.BytesIO(text.encode()))
    return packed.getvalue()


def _job_line(name: str, task: str, state: str, code: str) -> str:
    return f"job {name}{f'[{task}]' if task else ''} {state} {code}"


def _slurm_job(record: str) -> tuple[str, str]:
    fields = dict(re.findall(r"(\w+)=(\S*)", record))
    task = fields.get("ArrayTaskId", "")
    return fields["Account"], _job_line(fields["JobName"], task, fields["JobState"], fields["ExitCode"])


def _grid_job(record: str) -> tuple[str, str]:
    account, name, job, state, code = record.split("|")
    return account, _job_line(name, job.partition("_")[2], state.split()[0], code)


def _steady(text: str) -> str:
    for pattern, replacement in _VARYING:
        text = re.sub(pattern, replacement, text)
    return text.rstrip()


def _file_lines(files: dict[str, tuple[int, str]]) -> list[str]:
    lines = []
    for name, (mode, text) in sorted(files.items()):
        if name != "job.sh" and not name.startswith("."):
            title = name if mode == 0o644 else f"{name} ({mode:o})"
            lines += [_steady(f"{title}: {line}") for line in text.splitlines() or ["(empty)"]]
    return lines
