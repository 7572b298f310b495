"""Random changes of permissions and accesses by several users, on a local disk and through mounts. Needs root.

    python -m instruments.fsperms MOUNT [MOUNT ...] [--seed N] [--programs N]

A seed decides a program of calls. Each call must have the same outcome as on the local disk, so a stale refusal and a stale
grant are both findings. `fsdiff` compares the trees after each call, which makes a mount send its asynchronous changes and
renews its caches. Here the calls follow each other unobserved, in bursts at one file and through one mount.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from instruments.fsdiff import COMPARED, Difference, shown
from instruments.posix import libc
from instruments.posix.model import OWNER, ROOT, Facts, Outcome
from instruments.posix.morecalls import vocabulary
from instruments.posix.process import Place, Process, Views
from instruments.posix.suite import host_facts

BURST_COUNT = 12
STREAM_COUNT = 4  # after so many new files, a mount changes their folder asynchronously
MODES = (0o777, 0o777, 0o777, 0o755, 0o770, 0o707, 0o700, 0o711, 0o733, 0o555, 0o666, 0o644, 0o660, 0o600, 0o444, 0o222, 0o077, 0)
SPECIAL_BITS = (0o1000, 0o2000, 0o4000)
RIGHTS = ("rwx", "rwx", "r-x", "rw-", "r--", "-wx", "--x", "---")
SLOT = "file"

Words = tuple[str, *tuple[object, ...]]
"""The name of a call of the POSIX suite, and its arguments."""


class Step(NamedTuple):
    """One call by one caller through one mount."""

    mount: int
    who: str
    words: Words

    def __str__(self) -> str:
        return f"mount {self.mount + 1}, {self.who}: {self.words[0]}{shown(self.words[1:])}"


class Draw:
    """Draws the program of a seed. Pure."""

    def __init__(self, seed: int, callers: Sequence[str], groups: Sequence[str], mount_count: int) -> None:
        self._dice = random.Random(seed)
        self._callers, self._groups = list(callers), groups
        self._mounts = range(mount_count)
        self._folders: list[str] = []
        self._files: list[str] = []

    def program(self) -> list[Step]:
        """Return bursts of calls, and then a look at all files through each mount."""
        dice, steps = self._dice, list[Step]()
        elsewhere = dice.choice((0.0, 0.2, 0.5))
        for _ in range(BURST_COUNT):
            mount = dice.choice(self._mounts) if dice.random() < elsewhere else 0
            author = dice.choice([who for who in self._callers if who in {OWNER, ROOT}] * 4 + self._callers)
            is_new = not self._files or dice.random() < 0.5
            if is_new:
                steps += self._new_file(mount, author)
            steps += self._burst(mount, author, self._files[-1] if is_new else dice.choice(self._files))
        for mount, path in itertools.product(self._mounts, self._folders + self._files):
            looks: list[Words] = [("lstat", path), ("getacl", path, "access"), ("slurp" if path in self._files else "names", path)]
            steps += [Step(mount, who, look) for who in dice.sample(self._callers, 2) for look in looks]
        return steps

    def _new_file(self, mount: int, author: str) -> Iterator[Step]:
        folder, number = self._dice.choice(self._folders or ["."]), len(self._files)
        if not self._folders or self._dice.random() < 0.6:
            folder = f"{self._dice.choice(('.', '.', folder))}/d{number}"
            self._folders.append(folder)
            yield Step(mount, self._dice.choice((author, self._dice.choice(self._callers))), ("mkdir", folder, 0o777))
        self._files.append(f"{folder}/f{number}")
        yield Step(mount, author, ("many", folder, STREAM_COUNT, f"before{number}-"))
        for _ in range(self._dice.choice((0, 0, 1, 4))):
            yield Step(mount, author, self._change_names(folder, f"{folder}/before{number}-{STREAM_COUNT - 1:05}"))
        yield Step(mount, author, ("spew", self._files[-1], b"new"))

    def _change_names(self, folder: str, file: str) -> Words:
        """Return a change that the metadata server must accept later if a mount has made it asynchronously."""
        other = f"{self._dice.choice((folder, folder, self._dice.choice(self._folders)))}/other"
        changes: list[Words] = [
            ("unlink", self._dice.choice((file, file, other))),
            (self._dice.choice(("rename", "link", "symlink")), file, other),
            ("mkdir", other, self._dice.choice(MODES)),
            ("rmdir", other),
        ]
        return self._dice.choice(changes)

    def _burst(self, mount: int, author: str, file: str) -> Iterator[Step]:
        """Change a file or its folder several times, and use the file meanwhile and afterwards."""
        dice = self._dice
        changed = dice.choice((file, file, os.path.dirname(file)))
        is_plain = dice.random() < 0.5
        for _ in range(dice.randint(1, 12 if is_plain else 5)):
            yield Step(mount, author, self._plain_change(changed, author) if is_plain else self._change(changed, author))
            if dice.random() < (0.05 if is_plain else 0.4):
                yield Step(mount, dice.choice(self._callers), self._use(file))
        for _ in range(dice.randint(0, 5)):
            yield Step(dice.choice((mount, 0)), dice.choice(self._callers), self._use(file))

    def _plain_change(self, path: str, author: str) -> Words:
        """Return a change that a mount can make without asking the metadata server."""
        choice = self._dice.choice
        return choice((("chmod", path, choice(MODES)), ("chown", path, choice((author, choice(self._callers))), -1)))

    def _change(self, path: str, author: str) -> Words:
        choice = self._dice.choice
        which = choice(("access", "access", "default")) if path in self._folders else "access"
        entries = choice((("u:", "g:", "o:"), ("u:", f"u:{choice(self._callers)}", "g:", f"g:{choice(self._groups)}", "m:", "o:")))
        changes: dict[Words, int] = {
            ("chmod", path, choice(MODES) | choice(SPECIAL_BITS)): 2,
            self._plain_change(path, author): 4,
            ("chown", path, -1, choice(self._groups)): 1,
            ("setacl", path, which, ",".join(f"{entry}:{choice(RIGHTS)}" for entry in entries)): 3,
            ("removeacl", path, which): 1,
        }
        return self._dice.choices(list(changes), list(changes.values()))[0]

    def _use(self, file: str) -> Words:
        choice, folder = self._dice.choice, os.path.dirname(file)
        either = choice((file, file, folder))
        uses: list[Words] = [
            ("open", file, choice((os.O_RDONLY, os.O_RDWR))),
            ("open", file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, choice(MODES)),
            ("write", f"@{SLOT}", b"more"),
            ("pread", f"@{SLOT}", 100, 0),
            ("slurp", file),
            ("spew", file, b"other"),
            ("truncate", file, 2),
            ("utimensat", libc.AT_FDCWD, either, choice((None, None, (1, 2, 3, 4))), 0),
            ("access", either, self._dice.randint(1, 7)),
            ("lstat", either),
            ("getacl", either, "access"),
            choice((("setxattr", either, "user.note", b"x"), ("getxattr", either, "user.note"))),
            ("names", folder),
            ("unlink", file),
            (choice(("rename", "link")), file, choice((*self._files, f"{file}~"))),
        ]
        return choice(uses)


def _comparable(call: str, outcome: Outcome) -> Outcome:
    if isinstance(outcome.value, dict):
        return Outcome(0, {key: outcome.value[key] for key in COMPARED})
    return Outcome(outcome.error) if call == "open" else outcome


def perform(steps: Sequence[Step], mounts: Sequence[str], facts: Facts) -> list[Outcome]:
    """Return the outcomes of a program in a new folder. The folder stays, since root may not remove a member's files."""
    process = Process(facts, Views("/", "/"), vocabulary())
    name = f"fsperms-{os.urandom(6).hex()}"
    slots: dict[str, object] = {SLOT: -1}
    places = [Place(os.path.join(mount, name), slots=slots) for mount in mounts]
    outcomes = []
    with contextlib.chdir("/"), contextlib.ExitStack() as stack:
        stack.callback(os.umask, os.umask(0))
        stack.callback(process.leave)
        for place in places:
            stack.callback(place.close)
        made = process.perform(Place(mounts[0]), "mkdir", (name, 0o777), OWNER)
        assert not made.error, f"no folder can be made in {mounts[0]}: {made}"
        for mount, who, (call, *args) in steps:
            outcome = process.perform(places[mount], call, tuple(args), who)
            if call == "open" and not outcome.error:
                slots[SLOT] = outcome.value
            outcomes.append(_comparable(call, outcome))
    return outcomes


def difference(steps: Sequence[Step], mounts: Sequence[str], facts: Facts) -> list[str]:
    """Return the story of a program up to the first outcome that differs from the local disk's; nothing if none does."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as local:
        os.chmod(local, 0o777)  # noqa: S103  # several users work here
        expected = perform(steps, [local] * len(mounts), facts)
    story = []
    for step, wanted, got in zip(steps, expected, perform(steps, mounts, facts), strict=True):
        story.append(f"{step} -> {wanted}")
        if got != wanted:
            return [*story, f"the mount answered the last call with {got}"]
    return []


def _shortened(steps: list[Step], story: list[str], mounts: Sequence[str], facts: Facts) -> list[str]:
    """Leave out each step without which a difference still appears."""
    steps = steps[: len(story) - 1]
    for index in reversed(range(len(steps) - 1)):
        fewer = steps[:index] + steps[index + 1 :]
        if shorter := difference(fewer, mounts, facts):
            steps, story = fewer, shorter
    return story


def check(mounts: Sequence[str], seeds: Iterable[int], facts: Facts, callers: Sequence[str]) -> None:
    """Run the programs of these seeds in one folder, open to all, as these mounts show it. Raises Difference."""
    for seed in seeds:
        steps = Draw(seed, callers, list(facts.groups), len(mounts)).program()
        if story := difference(steps, mounts, facts):
            raise Difference("\n".join([f"seed {seed}, with the local disk's outcomes:", *_shortened(steps, story, mounts, facts)]))


def main(argv: Sequence[str]) -> int:
    """Run from the command line; a difference is a traceback with a short program that shows it."""
    parser = argparse.ArgumentParser(prog="python -m instruments.fsperms")
    parser.add_argument("mounts", nargs="+", type=os.path.abspath, help="one folder, as one or more mounts show it")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--programs", type=int, default=100)
    args, facts = parser.parse_args(argv), host_facts()
    with tempfile.TemporaryDirectory(dir=args.mounts[0]) as folder:
        os.chmod(folder, 0o777)  # noqa: S103  # several users work here
        views = [os.path.join(mount, os.path.basename(folder)) for mount in args.mounts]
        check(views, range(args.seed, args.seed + args.programs), facts, list(facts.callers))
    print("no difference")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
