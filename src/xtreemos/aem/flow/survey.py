"""One look at all the files of a flow: which steps they connect, and what `plan` needs to know of them. Blocks.

There are two kinds of input. A *source* is named in `reads` and made by no step; its size, time and inode go into the job's
digest. The other inputs may not exist yet when the job is submitted: the outputs of other steps, and programs. Their times are
compared with the task's *mark*, an empty file that the job touches (see `wrapper`). The marks lie in the volume of the step's
folder, so both times come from the same clock. Without a mark, or for an input in another volume, a change can be missed for as
long as the machines' clocks differ. `chmod` on a program or on another step's output counts as a change.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from xtreemos.aem.flow import disk, leftovers, order, plan, script, wrapper
from xtreemos.aem.flow.disk import Disk, Entry, names_of
from xtreemos.aem.flow.file import NAME_CHARS_MAX, Flow, Step, of_task
from xtreemos.aem.flow.makers import Makers, Name, Part
from xtreemos.foundation import datemarks
from xtreemos.foundation.documents import BadDocument
from xtreemos.transfer.copies import tree

_PER_SESSION = ("PATH", "PWD", "SHLVL", "TERM", "DISPLAY", "HOSTNAME", "COLUMNS", "LINES")


@dataclass(frozen=True, slots=True)
class Site:
    """Where a user's flow runs. `key` names the flow, and `same`, `source` and `entries_max` are those of `Disk`."""

    key: str
    home: str
    is_shared: Callable[[str], bool]
    same: Mapping[str, str] = field(default_factory=dict)
    source: disk.Source = os
    entries_max: int = disk.ENTRIES_MAX
    unsent: Mapping[str, str] = field(default_factory=dict)
    """The names of the user's files that are newer than the flow's copy, by their paths in the copy."""
    shows_only_shared: bool = False
    """Whether `source` is on an arbitrary node, whose other files need not be those of a step."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The folder and the variables of a step's job. `folder` is None if each task gets a new one."""

    folder: str | None
    env: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Survey:
    """The flow in its order, and for each step its files and a function that returns the arguments of its job, and blocks."""

    flow: Flow
    files: dict[str, plan.Files]
    argv: dict[str, Callable[[], list[str]]]


def look(flow: Flow, settings: Mapping[str, Setting], site: Site) -> Survey:
    """Look at the files of a flow as it was read. Raises BadDocument, UsageError, TryLater."""
    files, makers = Disk(site.same, site.source, site.entries_max), Makers(flow.steps[0].place)
    declared: dict[tuple[Name, ...], str] = {}
    steps = [_StepFiles(step, settings[step.name], site, files, makers) for step in flow.steps]
    for one in steps:
        for name, path in one.add_outputs():
            if declared.setdefault(path, one.step.name) != one.step.name:
                hint = "if this step only updates the file, name it in its reads, too"
                raise BadDocument(f"{one.step.makes_place}step {declared[path]} makes {name}, too", hint)
    for one in steps:
        one.check_resumes()
    seen = {one.step.name: one.look() for one in steps}
    certain = {one.step.name: {declared[path] for path in one.read_paths if path in declared} - {one.step.name} for one in steps}
    possible = {name: {maker for inputs in (one.common, *one.own) for maker, _ in inputs.makers} for name, one in seen.items()}
    ordered = order.ordered(flow, certain, possible)
    needed = {name for step in ordered.steps for name, when in step.needs.items() if when == "ok"}
    return Survey(ordered, seen, {one.step.name: functools.partial(one.argv, is_needed=one.step.name in needed) for one in steps})


class _Collector:
    """Gathers the inputs that all tasks of a step share, or those of one task."""

    def __init__(self) -> None:
        self.sources: list[bytes] = []
        self.missing: list[str] = []
        self.lost: list[str] = []
        self.makers: set[Part] = set()
        self.newest = plan.Change()
        self.unsent = ""
        self._written: dict[frozenset[Part], plan.Change] = {}
        self._changed: dict[frozenset[Part], plan.Change] = {}

    def add_source(self, entry: Entry) -> None:
        """The upper bits of an inode number depend on the mount."""
        assert entry.status is not None, "only existing files are added"
        facts = (entry.name, entry.path, entry.status.st_size, entry.status.st_mtime_ns, entry.status.st_ino & 0xFFFFFFFF)
        self.sources.append(hashlib.sha256(ascii(facts).encode()).digest()[:16])
        self.newest = max(self.newest, plan.Change(min(entry.status.st_mtime_ns, entry.status.st_ctime_ns), entry.name))

    def watch(self, name: str, makers: Iterable[Part], changed_ns: int, written_ns: int = 0) -> None:
        """Keep the latest times for each set of makers. An mtime beyond the ctime was set by hand, and says nothing."""
        key = frozenset(makers)
        for latest, at_ns in ((self._written, written_ns if written_ns <= changed_ns else 0), (self._changed, changed_ns)):
            latest[key] = max(latest.get(key, plan.Change()), plan.Change(at_ns, name))

    def inputs(self) -> plan.Inputs:
        """Return what was gathered."""
        sources = hashlib.sha256(b"".join(sorted(self.sources))).hexdigest()[:16] if self.sources else ""
        return plan.Inputs(
            sources,
            self.newest,
            tuple(self.missing),
            tuple(self.lost),
            frozenset(self.makers),
            self._written,
            self._changed,
            self.unsent,
        )


class _StepFiles:
    def __init__(self, step: Step, setting: Setting, site: Site, files: Disk, makers: Makers) -> None:
        self.step = step
        self.read_paths: set[tuple[Name, ...]] = set()
        self._setting, self._site, self._disk, self._makers = setting, site, files, makers
        self._folder = replace(files.entry(setting.folder or site.home), name="")
        self._text = step.run if isinstance(step.run, str) else " ".join(step.run)
        self._unsent = sorted(site.unsent)
        self._is_all_shared = site.is_shared(self._folder.path)
        """Whether the folder, `reads` and `makes` are in the grid's files."""
        self._revealed = script.revealed(step.run)
        is_at_home = f"{self._folder.path}/".startswith(f"{site.home}/")
        marks = posixpath.join(f"{site.home}/.cache" if is_at_home else self._folder.path, disk.MARKS)
        self._mark = posixpath.join(marks, hashlib.sha256(ascii((site.home, site.key, step.name)).encode()).hexdigest()[:24])

    def argv(self, *, is_needed: bool) -> list[str]:
        """Return the arguments of the step's job. `is_needed`: another step depends on the success of this step."""
        run = self.step.run
        words = script.shell_words(self.step.shell, run) if isinstance(run, str) else run
        rule = leftovers.rule_for(self.step.resumes, is_needed=is_needed)
        return wrapper.wrapped(words, self._outputs(), self._mark, is_kept=self.step.chosen.keep_s is not None, rule=rule)

    def _outputs(self) -> list[wrapper.Output]:
        inputs = Makers(self.step.place)
        for _, name in self._each([*self.step.reads, *(used.name for used in self._revealed.uses if not used.may_be_own)]):
            inputs.add(self._path(name, "*?["), (self.step.name, None))
        return [self._output(name, inputs) for name in self.step.makes]

    def check_resumes(self) -> None:
        """Refuse a step whose leftovers are to be moved and cannot be told from other files."""
        if self.step.resumes is False and (shared := next((one.name for one in self._outputs() if not one.is_own), "")):
            raise BadDocument(
                f"{self.step.makes_place}step {self.step.name}: resumes = false cannot move the files of {shared}, "
                "because other tasks write there or the step reads them",
                "name only the task's own files in makes, as in out/$XOS_INDEX.* or out/*.csv",
            )

    def _path(self, name: str, wildcards: str) -> tuple[Name, ...]:
        start, rest = self._disk.split(name, self._folder, wildcards)
        return (*names_of(start.path), *rest)

    def _output(self, output: str, inputs: Makers) -> wrapper.Output:
        """Find out how far an output overlaps the outputs of other tasks and the step's `inputs`."""
        is_own = True
        for index, name in self._each([output]):
            path, task = self._path(name, "*?"), {(self.step.name, index)}
            (read_above, read_below), (made_above, made_below) = inputs.find(path), self._makers.find(path)
            if (
                (index is None and self.step.chosen.count > 1)
                or read_above
                or any(one[0] == self.step.name for one in made_above - task)
            ):
                return wrapper.Output(self._expanded(output))
            is_own &= not (read_below or (made_above | made_below) - task)
        return wrapper.Output(self._expanded(output), is_own, is_mostly_own=not is_own)

    def _expanded(self, name: str) -> str:
        """Replace `~` and the variables that the job will have, except for the task's index."""
        known = {"HOME": self._site.home, "PWD": "."}

        def value(variable: str, text: str) -> str:
            return (
                text if variable == "XOS_INDEX" else known.get(variable) or self._setting.env.get(variable, text)[:NAME_CHARS_MAX]
            )

        name = f"$HOME{name[1:]}" if f"{name}/".startswith("~/") else name
        return script.VARIABLE.sub(lambda found: value(found[1] or found[2], found[0]), name[:NAME_CHARS_MAX])[:NAME_CHARS_MAX]

    def _each(self, names: Iterable[str]) -> Iterator[tuple[int | None, str]]:
        """Yield each name once with None, or for each task with its index. A task's own new folder has no files of the flow."""
        for name in map(self._expanded, dict.fromkeys(names)):
            if self._setting.folder is not None or name.startswith("/"):
                indexes: Sequence[int | None] = range(self.step.chosen.count) if script.INDEX.search(name) else [None]
                self._makers.spend(10 * len(indexes))
                yield from ((index, of_task(name, index or 0)) for index in indexes)

    def add_outputs(self) -> Iterator[tuple[str, tuple[Name, ...]]]:
        """Add the step's outputs to the makers. Yield the name and path of each that it declares and does not merely update."""
        for index, name in self._each(self._revealed.writes):
            if self._site.is_shared(target := self._disk.entry(name, self._folder).path):
                self._makers.add(names_of(target), (self.step.name, index))
        updated = {self._disk.entry(name, self._folder).path for _, name in self._each(self.step.reads if self.step.makes else ())}
        for index, name in self._each(self.step.makes):
            entry, rest = self._disk.split(name, self._folder, "*?")
            path = (*names_of(entry.path), *rest)
            head, last = posixpath.split(name.rstrip("/"))
            if not rest and entry.links and last not in ("", ".", ".."):  # the output itself may be a link
                if not self._revealed.makes_links:
                    self._makers.add(path, (self.step.name, index))
                path = (*names_of(self._disk.entry(head, self._folder).path), last)
            self._makers.add(path, (self.step.name, index))
            self._is_all_shared &= self._site.is_shared(entry.path)
            if not rest and entry.path not in updated:
                yield name, path

    def look(self) -> plan.Files:
        """Return what there is of the step's files."""
        count = self.step.chosen.count
        mentioned = script.mentioned(self._text) - {"XOS_INDEX", *_PER_SESSION}
        variables = tuple((name, self._setting.env[name]) for name in sorted(mentioned) if name in self._setting.env)
        found: dict[int | None, _Collector] = {}
        for index, name in self._each(self.step.reads):
            self._read(name, found.setdefault(index, _Collector()))
        for used in dict.fromkeys(self._revealed.uses):
            for index, name in self._each(self._on_path(used.name) if used.on_path else [used.name]):
                self._use(name, found.setdefault(index, _Collector()), may_be_own=used.may_be_own)
        common = found.pop(None, _Collector()).inputs()
        own = tuple(found[index].inputs() for index in range(count)) if found else ()
        is_seen = self._folder.is_folder or (
            self._site.is_shared(self._folder.path) and self._disk.entry(self._site.home).is_folder
        )
        if not is_seen or (self._site.shows_only_shared and not self._is_all_shared):
            return plan.Files(common.unseen(), tuple(one.unseen() for one in own), variables, is_seen=False)
        if not self._folder.is_folder:
            common, own = replace(common, missing=()), tuple(replace(one, missing=()) for one in own)  # a step may make the folder
        absent, kept = self._look_at_outputs()
        statuses = ((index, self._disk.status(f"{self._mark}.{index}")) for index in range(count))
        marks = {index: plan.Mark(status.st_mtime_ns, status.st_ctime_ns) for index, status in statuses if status}
        absent |= {index for index, mark in marks.items() if mark.began_ns == wrapper.VOID_S * 10**9}
        unmade = frozenset(index for index in range(count) if {index, None} & absent)
        return plan.Files(common, own, variables, unmade, marks, kept=kept)

    def _look_at_outputs(self) -> tuple[set[int | None], dict[int | None, str]]:
        """Return the tasks that lack an output, with None for all, and `plan.Files.kept`."""
        absent, kept = set[int | None](), dict[int | None, str]()
        updated = set(self.step.reads)
        for output in dict.fromkeys(self.step.makes):
            for index, name in self._each([output]):
                start, rest = self._disk.split(name, self._folder, "*?")
                if not self._disk.matches(start, rest):
                    absent.add(index)
                elif (rest or start.is_folder) and output not in updated:
                    kept.setdefault(index, name)
        return absent, kept

    def _on_path(self, program: str) -> list[str]:
        """Return the places of a program in those folders of PATH that are the same on every node."""
        folders = self._setting.env.get("PATH", "").split(":")[:100]
        return [
            posixpath.join(folder or ".", program)
            for folder in folders
            if not folder.startswith("/") or self._site.is_shared(folder)
        ]

    def _read(self, name: str, found: _Collector) -> None:
        start, rest = self._disk.split(name, self._folder, "*?[")
        self.read_paths.add((*names_of(start.path), *rest))
        self._is_all_shared &= self._site.is_shared(start.path)
        above, below = self._find(start, rest)
        found.makers |= above | below
        self._note_unsent(start, rest, found)
        if not (matches := self._disk.matches(start, rest)):
            (found.lost if above or below else found.missing).append(name)
        for entry in (one for match in matches for one in self._disk.walk(match)):
            above, below = self._find(entry) if entry.links or found.makers else (set(), set())
            found.makers |= above | below
            if entry.links:
                self._note_unsent(entry, (), found)
            if above:
                self._watch(entry, above | below, found, is_written=not entry.is_folder)
            elif entry.status and not entry.is_folder:
                found.add_source(entry)

    def _use(self, name: str, found: _Collector, *, may_be_own: bool) -> None:
        """Programs outside the grid's files differ from node to node, and are not followed."""
        start, rest = self._disk.split(name, self._folder, "*?")
        if not self._site.is_shared(start.path) or (start.is_folder and not rest):
            return
        self._note_unsent(start, rest, found)
        if not rest:
            found.makers |= self._find(start)[0]
        for entry in self._disk.matches(start, rest):
            self._watch(entry, self._find(entry)[0], found, is_written=not may_be_own)

    def _note_unsent(self, start: Entry, rest: Sequence[Name], found: _Collector) -> None:
        """Compare by name, because the copy lacks the new files."""
        if self._site.unsent and not found.unsent:
            paths = [path for path in self._unsent_below(start.path) if disk.covers(rest, path[len(start.path) :].split("/")[1:])]
            found.unsent = next(filter(None, map(self._site.unsent.get, (start.path, *start.links, *paths))), "")

    def _unsent_below(self, folder: str) -> list[str]:
        return self._unsent[bisect.bisect(self._unsent, f"{folder}/") : bisect.bisect_left(self._unsent, f"{folder}0")]  # "/" + 1

    def _find(self, entry: Entry, rest: Sequence[Name] = ()) -> tuple[set[Part], set[Part]]:
        """As `Makers.find`; who makes a link on the way also decides what is read."""
        above, below = self._makers.find([*names_of(entry.path), *rest])
        return above.union(*(self._makers.find(names_of(link))[0] for link in entry.links)), below

    def _watch(self, entry: Entry, makers: set[Part], found: _Collector, *, is_written: bool) -> None:
        if entry.status:
            changed_ns, written_ns = entry.status.st_ctime_ns, entry.status.st_mtime_ns
            if f"/{tree.TOP}/" in entry.path and datemarks.encodes_time(written_ns):
                changed_ns = written_ns = datemarks.original_of(written_ns, changed_ns)  # the retry of another step has marked it
            found.watch(entry.name, makers, changed_ns, written_ns * is_written)
        for link in entry.links:
            if self._site.is_shared(link) and (status := self._disk.status(link)):
                found.watch(entry.name, makers, status.st_ctime_ns)
