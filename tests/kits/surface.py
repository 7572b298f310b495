"""The public surface of a version: what programs that were written against it may rely on.

`python -m kits.surface NUMBER` records the surface of a release in tests/released/NUMBER.surface. Each line is `SUBJECT :: TOKEN...`:

    command xos fs quota :: 0: !0 --json --user=     arguments by position, flags, and options that take a value
    error node-full :: exit=75                       the code of an error, and its exit code
    python xtreemos.jobs.Jobs.wait :: 1:jobs jobs=   parameters by position and by keyword
    help xos ps :: --json -a                         the options of a command that the agent parses
    run xos ps -a --json :: exit=0 [].job            the exit code and the JSON fields of one command in a lab

A later version must have every subject and token. A token with `!` names a required parameter, so a later version must not add one.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from kits import released
from kits.grid import ROOT, Grid
from xtreemos.aem.agent.commands.table import COMMANDS
from xtreemos.foundation import releases

Surface = dict[str, set[str]]

STATIC = ("command", "error", "python")
IN_LAB = ("help", "run")
USAGE = 2

AGENT_COMMANDS = " ".join(COMMANDS)

PREPARE = """
cd
xos sub -- sh -c 'xos event step 1; echo out; exit 3' >ended; xos wait $(cat ended)
xos sub --node n1 -- sh -c 'echo up; exec sleep 1000' >live; until xos logs $(cat live) | grep -q up; do sleep 0.1; done
xos sub --node n2 --name wiki --port 8080 -- sleep 1000
printf '[one]\\nrun = "true"\\n' >steps.toml; xos flow steps.toml </dev/null
echo text >file; sync file
xos stat $(cat live) && until xos stat --json $(cat live) | tr -d ' \\n' | grep -q '"points":.{'; do sleep 0.1; done
"""
"""A release that lacks one of these commands goes on without it."""

AS_MEMBER = """
xos run -- sh -c 'exit 3'
xos run -- no-such-program
xos run --no-such-option -- true
xos wait $(cat ended)
xos wait jaaaaaaaaaaaa
xos kill jaaaaaaaaaaaa
xos logs jaaaaaaaaaaaa
xos ps -a --json
xos ps --tree --json
xos copies --json
xos stat --json $(cat ended)
xos stat --json $(cat live)
xos nodes --json
xos attr list --json
xos whoami --json
xos services --json
xos flow --json steps.toml
xos reserve --json --cpus 1 --time 10m
xos reserve --json
xos checkpoint $(cat live)
xos checkpoint --json
xos fs mkvol data --quota 1G --json
xos fs volumes --json
xos fs home --json
xos fs site data --json
xos fs site-replicas data --json
xos fs stat --json file
xos fs copies --json /xos/demo/data
xos fs quota data --json
xos fs osds --json
xos fs lost n2 --json
xos fs snapshot data first --json
xos fs snapshots data --json
xos fs shares --json
xos image ls --json
xos topics shares --json
xos vo list --json
xos vo show --json
xos vo members --json
xos vo sessions --json
xos vo until --json
xos vo form add --json
xos vo form list --json
xos vo applications --json
xos vo invite carol --json
xos vo person carol --json
xos vo mail --json
xos vo policy --json
xos vo policy history --json
xos vo policy test --json
xos vo budget --json
xos vo defaults --json
xos vo personal list --json
xos vo personal limit --json
xos why --json -- true
xos vo catalogue --json
xos vo image --json
xos vo keep 7d --json
xos vo preempt --json
xos vo oldest-release --json
xos vo lost-after 10m --json
xos vo share --json
xos vo cap --json
xos vo half-life --json
xos vo require-totp --json
xos vo chain-lifetime --json
xos vo temporary --json
xos vo isolate --json
xos usage --json
xos vo provider ls --json
xos vo robot ls --json
xos vo dissolve demo --undo --json
xos vo erase carol --yes --json
xos vo resource list --json
xos site list --json
xos vo resource invite --json
xos vo token list --json
xos vo node revoke-tokens --json
xos reserve --node n1 --cpus 0.1 --time 10m
"""
"""The scheduler may put the first reservation on either node. The last line gives root's commands on n1 a reservation to show."""

AS_ROOT = """
xos whoami
xos status --json
xos health --json --ignore stores --ignore files --ignore nodes
xos usage --here --json
xos fs scrub --json
xos fs mount --json
xos vo audit demo --json
xos vo backup demo --json
xos vo create second --admin alice --json
"""
ADDED_OPTIONS = {"xos vo audit demo --json": "-n 1000"}
"""Options that are not part of the recorded subject. The last 20 decisions of n1 vary with the placement of the jobs."""


def parse(text: str) -> Surface:
    surface: Surface = defaultdict(set)
    for line in text.splitlines():
        subject, _, tokens = line.partition(" ::")
        surface[subject] |= set(tokens.split())
    return dict(surface)


def kept(release: releases.Release, kinds: tuple[str, ...]) -> Surface:
    """Return the recorded subjects of these kinds."""
    whole = parse((ROOT / f"tests/released/{release}.surface").read_text())
    return {subject: tokens for subject, tokens in whole.items() if subject.split()[0] in kinds}


def breaks(old: Surface, new: Surface) -> list[str]:
    """List the differences that break a program which was written against `old`."""
    found = [f"{subject} is gone" for subject in old if subject not in new]
    for subject in old.keys() & new.keys():
        found += [f"{subject} lacks {token}" for token in old[subject] - new[subject] if not token.startswith("!")]
        found += [f"{subject} now requires {token[1:]}" for token in new[subject] - old[subject] if token.startswith("!")]
    return sorted(found)


def static(software: Path = ROOT) -> Surface:
    """Return the commands, errors and Python names of a checkout."""
    env = {**os.environ, "PYTHONPATH": str(software / "src")}
    return parse(subprocess.check_output([sys.executable, ROOT / "tools/releases/surface.py"], env=env, text=True))


def fields(value: object, path: str = "") -> Iterator[str]:
    """Yield the paths of all fields of a JSON value."""
    if isinstance(value, list):
        for one in value:
            yield from fields(one, f"{path}[]")
    elif isinstance(value, dict):
        for key, one in value.items():
            yield (inner := f"{path}.{key.replace(' ', '_')}")
            yield from fields(one, inner)


def options_in(help_text: str) -> set[str]:
    """Return the options that a command's complete help lists, and their aliases."""
    names = re.findall(r"^  (-\S.*?)(?:  |$)", help_text, re.MULTILINE)
    listed = {option for line in names for option in re.findall(r"(?:^|, )(--?\w[\w-]*)", line)}
    return listed | set(re.findall(r"Alias:\s+`(--[\w-]+)`", help_text))


def _outcome(grid: Grid, line: str, user: str | None) -> set[str]:
    done = grid.sh(f"cd; {line} {ADDED_OPTIONS.get(line, '')}", user=user)
    values = []
    if done.returncode == 0 and "--json" in line:
        text, decoder = done.stdout.decode().strip(), json.JSONDecoder()
        while text:
            value, end = decoder.raw_decode(text)
            values.append(value)
            text = text[end:].lstrip()
    return {f"exit={done.returncode}", *(field for value in values for field in fields(value))}


def in_lab(software: Path = ROOT) -> Surface:
    """Return the outcomes of commands in a new lab that runs a checkout."""
    grid = Grid(f"t5-{os.getpid()}-surface", software)
    try:
        grid.lab("up", "--nodes", "2", "--core", "1")
        grid.sh(PREPARE, timeout_s=180)
        helps = grid.sh(f"for name in {AGENT_COMMANDS}; do xos $name --help; printf '\\0'; done").stdout.decode()
        pairs = zip(AGENT_COMMANDS.split(), helps.split("\0"), strict=False)
        surface = {f"help xos {name}": options_in(text) for name, text in pairs if text}
        for user, lines in (("alice", AS_MEMBER), (None, AS_ROOT)):
            surface |= {f"run {line}": _outcome(grid, line, user) for line in lines.strip().splitlines()}
        return surface
    finally:
        grid.lab("down")


def record(release: releases.Release) -> None:
    """Write the surface of a release. A usage error there only means that a feature came later, and is left out."""
    software = released.checkout(release)
    surface = static(software) | in_lab(software)
    lines = [
        " ".join([subject, "::", *sorted(tokens)])
        for subject, tokens in sorted(surface.items())
        if not subject.startswith("run") or tokens != {f"exit={USAGE}"} or "--no-such-option" in subject
    ]
    (ROOT / f"tests/released/{release}.surface").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    record(releases.parse(sys.argv[1]) or sys.exit("name a release by its number, such as 0.3"))
