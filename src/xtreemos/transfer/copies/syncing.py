"""The order of steps in sending and fetching, by which a kill at any point loses nothing. It blocks, so it runs in a thread."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from xtreemos.transfer import databases, guard
from xtreemos.transfer.blocking import BlockingFarEnd
from xtreemos.transfer.copies import attempts, ignoring, model, reports, sending, tree
from xtreemos.transfer.copies.receiving import Receiver
from xtreemos.transfer.copies.records import KEPT_DAYS, SHARED, UNFETCHED_DAYS, Record, Records, Row
from xtreemos.transfer.errors import CopyFailed
from xtreemos.transfer.farend import Say
from xtreemos.transfer.wire import Frame, shown

ROWS_PER_FRAME: Final = 64
CLOCK_SKEW_S: Final = 2.0
_ALL_FROZEN: Final = tree.Rules(with_software=True)
_NOTHING: Final = [("", False)]

Liveness = Callable[[Sequence[attempts.Attempt]], Coroutine[Any, Any, Mapping[attempts.Attempt, bool]]]
"""Tells whether the jobs of attempts are alive, and leaves out those for which that is unknown."""


class Caller(NamedTuple):
    """Where the lines for the user go, and the user's limit."""

    say: Say
    bytes_max: int = model.SENT_BYTES_MAX
    is_early: bool = False
    """The user fetches files without waiting for a job's end."""
    unlisted_at: float | None = None
    """The start of the job that has just ended cleanly, if its node could not list all its edits."""


def rules_of(record: Record) -> tree.Rules:
    """Return the present rules of a copy's folder."""
    return ignoring.rules_of(record.root, with_software=record.with_software, back=record.back)


def differences(records: Records, record: Record) -> tuple[list[str], list[str]]:
    """Compare the folder with a submission's copy; return the paths that were changed or removed since, and the new ones."""
    now, frozen = sending.signatures(record.root, rules_of(record), record.rows), records.frozen(record.key)
    sent = {path: row.signature for path, row in record.rows.items() if not row.is_unknown}
    before = sending.signatures(str(frozen), _ALL_FROZEN, {}) if frozen.exists() else sent
    new = {path for path in now.keys() - before.keys() if not tree.is_file(before.get(databases.main_of(path), ""))}
    return sorted(path for path in {*before, *now} - new if before.get(path) != now.get(path)), sorted(new)


def _resend_edits(shared: Record, since_ns: int, until_ns: int = sys.maxsize) -> None:
    """Have the next run give a new time to the edits of a period. They would otherwise be older than results that lack them."""
    for path, row in shared.rows.items():
        if since_ns < row.mtime_ns <= until_ns and not row.is_result:
            shared.rows[path] = row._replace(version="", mtime_ns=0)


class Syncer:
    """Works on copies through one far end. After any error, close the far end; the step can be repeated with a new one."""

    def __init__(self, link: BlockingFarEnd, records: Records, liveness: Liveness) -> None:
        self.link = link
        self._liveness = liveness
        self._records = records
        self._told: dict[str, dict[str, str]] = {}
        """The listing that the far end has of each copy that it has opened."""

    def _request(self, record: Record, do: str, data: bytes = b"", **args: Any) -> Future[Frame]:
        return self.link.send("copy", data, place=record.place, do=do, **args)

    def _open(self, record: Record) -> bool:
        """Tell whether the copy exists. If it vanishes later, requests fail with ESTALE."""
        if record.key in self._told:
            return True
        said = self._request(record, "open", digest=tree.digest(record.signatures())).result().head
        self._told[record.key] = record.signatures() if said.get("knows") else {}
        return bool(said.get("exists"))

    def _tell(self, record: Record) -> None:
        told, now = self._told[record.key], record.signatures()
        rows = [(path, now.get(path, "")) for path in told.keys() | now.keys() if told.get(path) != now.get(path)]
        for at in range(0, len(rows), ROWS_PER_FRAME):
            self._request(record, "know", rows=dict(rows[at : at + ROWS_PER_FRAME]))
        self._told[record.key] = now

    def send(self, wanted: Record, caller: Caller, *, is_in_use: bool = False, for_job: bool = True) -> bool:
        """Bring a folder's shared copy up to date, and tell whether it needs a `release`. An interrupted run's results come first."""
        with self._records.locked(wanted.key):
            stored = self._records.load(wanted.key)
            record, is_cold = stored or wanted, wanted.key not in self._told
            if not (exists := self._open(record)):
                record.rows.clear()
                record.note_fetched()
            elif stored and (record.killed or (not is_in_use and (record.sent_ns or is_cold))):
                self._fetch(record, caller, is_last=not is_in_use)
            record.choose(with_software=wanted.with_software, back=wanted.back if for_job else record.back)
            find_lost = self._ask_lost(record) if exists and not is_in_use else list[str]
            if for_job:
                record.note_sent(time.time_ns())
            find_open = self._ask_attempts(record.name, attempts.OPEN)
            line, replaced = self._send(record, caller, is_new=not exists)
            self._settle(record, find_open())
            caller.say(model.line(line, {"a job that still runs in this copy sees the change of": replaced if is_in_use else []}))
            if lost := record.rows.keys() & find_lost():
                record.rows.update({path: Row(tree.unknown(record.rows[path].signature)) for path in lost})
                caller.say(f"the copy had lost files: {self._send(record, caller)[0]}")
            return bool(replaced or lost)

    def release(self, key: str, idle_ns: int) -> None:
        """Free the files that were replaced in a shared copy, which no job used at the time `idle_ns`."""
        with self._records.locked(key):
            if (record := self._records.load(key)) and self._open(record):
                self._request(record, "release", idle_ns=idle_ns)  # if it fails, the next release frees them

    def _ask_lost(self, record: Record) -> Callable[[], list[str]]:
        """Ask which entries were removed from the copy between jobs. The answer is awaited later, so it costs no round trip."""
        self._tell(record)
        rows, answer = sorted(record.rows.items()), self._request(record, "lost")
        return lambda: [path for path, row in itertools.compress(rows, answer.result().data) if not row.is_unknown]

    def send_own(self, record: Record, caller: Caller) -> str:
        """Make the copy of a submission, and return the line for the user. Files that the shared copy has are not sent."""
        with self._records.locked(record.key):
            record = self._records.load(record.key) or record
            frozen, seed = self._records.frozen(record.key), self._records.load(self._records.key_of(record.root))
            if not self._open(record):
                record.rows.clear()
            record.note_pending(time.time_ns())
            line, _replaced = self._send(record, caller, is_new=True, seed=seed)
            self._tell(record)
            self._request(record, "rest", days=UNFETCHED_DAYS)
            if frozen.exists():  # half of a frozen folder must never be sent
                shutil.rmtree(frozen.rename(self._records.frozen(f"sent-{record.key}")))
            return line

    def send_new(self, key: str, caller: Caller) -> None:
        """Add the folder's new files to a submission's copy, for a further job. The files of its earlier jobs do not change."""
        with self._records.locked(key):
            if self._records.frozen(key).exists():  # the outbox will send the copy, and the folder has no new files
                return
            if (record := self._records.load(key)) is None or not self._open(record):
                raise CopyFailed(f"the copy ~/{tree.TOP}/{key} is not in the grid any more", "submit the job without --after")
            caller.say(self._send(record, caller, only_new=True)[0])

    def _send(
        self, record: Record, caller: Caller, *, is_new: bool = False, seed: Record | None = None, only_new: bool = False
    ) -> tuple[str, list[str]]:
        """Send a copy's frozen files, or else its folder; return the line for the user and `Sender.replaced`."""
        frozen = self._records.frozen(record.key)
        source, rules = (str(frozen), _ALL_FROZEN) if frozen.exists() else (record.root, rules_of(record))
        with contextlib.closing(guard.Folder(source)) as folder:
            sender = sending.Sender(folder, record, rules, seed=seed, bytes_max=caller.bytes_max, only_new=only_new)
            self._records.save(record)
            try:
                days = UNFETCHED_DAYS if record.sent_ns else KEPT_DAYS
                begun = self._request(record, "begin", is_new=is_new, days=days, sent_ns=time.time_ns(), count=sender.changed_count)
                return sender.run(functools.partial(self._request, record), begun, caller.say), sender.replaced
            finally:
                self._records.save(record)

    def fetch(self, key: str, caller: Caller, *, is_last: bool = True, back: list[str] | None = None) -> list[str]:
        """Fetch results; return the awaited files of which the copy had an old version. `is_last`: no job runs in it any more."""
        with self._records.locked(key):
            record = self._records.load(key)
            if record is None or record.is_removed:
                return []
            if not os.path.isdir(record.root):
                raise CopyFailed(f"the folder {shown(record.root)} is gone", f"to get the results: {record.download}")
            if not self._open(record):
                if not (record.rows or record.sent_ns or record.tasks):  # only `xos sub --later` has used the folder
                    return []
                raise CopyFailed(f"the copy ~/{tree.TOP}/{record.name} is not in the grid any more, so there are no results")
            record.choose(with_software=False, back=record.back if back is None else back)
            missed, missed_ns = self._check_awaited(record, caller)
            outdated = sorted(path for path in missed & record.rows.keys() if tree.is_file(record.rows[path].signature))
            if not key.startswith(SHARED):
                self._keep_edits_newer(record, missed)
            self._fetch(record, caller, is_last=is_last, before_ns=missed_ns)
            if record.tasks and record.has_more:
                caller.say(f"the rest stays for {KEPT_DAYS} days; to get it: {record.download}")
            return outdated

    def _check_awaited(self, record: Record, caller: Caller) -> tuple[set[str], int]:
        """Warn of the awaited results that a copy lacks; return their paths, and the earliest date that they get here or 0."""
        missed, dates_ns = set[str](), {}
        for key, job in record.awaited.items():
            with self._records.locked(key):  # always an older copy, so the locks form no cycle
                if (other := self._records.load(key)) and (paths := self._changed_since(other, record.inputs_ns)):
                    missed |= paths
                    dates_ns[job] = other.inputs_ns or other.sent_ns
        if missed:
            caller.say(model.stale_text(record.job, [*dates_ns], sorted(missed)))
        return missed, min(dates_ns.values(), default=0)

    def _changed_since(self, record: Record, since_ns: int) -> set[str]:
        """Return the paths of a copy's changes that had not been fetched at a time."""
        paths = {path for path, at_ns in record.fetched_ns.items() if at_ns > since_ns}
        if record.is_pending and self._open(record):
            self._tell(record)
            said = self._request(record, "changed_paths", rules=rules_of(record)).result().head.get("paths")
            paths.update(map(str, said if isinstance(said, list) else ()))
        return paths

    def _keep_edits_newer(self, own: Record, missed: set[str]) -> None:
        """A submission's results reach the shared copy with a new time. Later edits must get one too, or make would miss them."""
        with self._records.locked(key := self._records.key_of(own.root)):
            if (since_ns := own.sent_ns or own.inputs_ns) and (shared := self._records.load(key)):
                _resend_edits(shared, since_ns)
                for path in missed & shared.rows.keys():
                    shared.rows[path] = shared.rows[path]._replace(version="", mtime_ns=0)
                self._records.save(shared)

    def _fetch(self, record: Record, caller: Caller, *, is_last: bool, before_ns: int = 0) -> None:
        rules, bytes_max = rules_of(record), caller.bytes_max * model.RESULTS_FACTOR
        origins = functools.partial(self._records.origins, record.root)
        receiver = Receiver(record, rules, bytes_max=bytes_max, removes=bool(record.sent_ns), origins=origins)
        if before_ns:
            receiver.date_before(before_ns)
        if caller.unlisted_at is not None:
            self._request(record, "note_unlisted", since_at=caller.unlisted_at - CLOCK_SKEW_S)
        agreed = record.signatures()
        with contextlib.closing(receiver), self._records.receiving(record.root):
            try:
                find_open = self._ask_attempts(record.name, attempts.OPEN)
                is_whole = receiver.run(self._changes(record, rules, is_early=caller.is_early))
                has_new_marks = self._settle(record, find_open())
                if self._mark_reported(record, receiver) or has_new_marks or receiver.needs_second_run:
                    is_whole = receiver.run(self._changes(record, rules, is_early=caller.is_early))
                record.note_marked()
                if is_last:
                    if 0 < record.sent_ns < record.inputs_ns:  # a run has sent edits while an earlier one was working
                        _resend_edits(record, record.sent_ns, record.inputs_ns)
                    record.note_fetched(has_more=not is_whole)
            finally:
                for line in receiver.lines():
                    caller.say(line)
                if record.tasks:
                    record.note_changes(agreed, time.time_ns())
                if receiver.new_origins:
                    self._records.add_origins(record.root, receiver.new_origins)
                self._records.save(record)
        self._tell(record)
        self._request(record, "rest", days=KEPT_DAYS if is_last else UNFETCHED_DAYS)  # if it fails, the copy only stays longer

    def _ask_attempts(self, name: str, *states: str) -> Callable[[], list[attempts.Attempt]]:
        """Ask for the entries of a copy's log. The answer is awaited later, so it costs no round trip."""
        answer = self.link.send("copy.attempts", name=name, states=states)
        return lambda: attempts.parse(answer.result().data.decode(errors="replace").split())

    def _settle(self, record: Record, opened: Sequence[attempts.Attempt]) -> bool:
        """Have the files of open attempts marked, unless their jobs are known to be alive; tell whether there were such attempts."""
        alive = self.link.wait(self._liveness(opened)) if opened else {}
        unknown, killed = [one for one in opened if one not in alive], record.killed.keys() - record.retried.keys()
        ended = [one for one in opened if alive.get(one) is False or any(reports.is_about(key, one) for key in killed)]
        if ended or unknown:
            self._request(
                record, "settle", json.dumps([[one.name for one in group] for group in (ended, unknown)]).encode()
            ).result()
        return bool(ended or unknown)

    def unrecorded(self, name: str, starts: Mapping[str, float], retried: Mapping[str, float]) -> dict[str, float]:
        """Return the part of `Record.killed` that the log of a copy lacks."""
        recorded = self._ask_attempts(name, attempts.OPEN, attempts.KILLED, attempts.MARKED)() if starts else []
        return {key: starts[key] for key in reports.unrecorded(starts, retried, recorded)}

    def _mark_reported(self, record: Record, receiver: Receiver) -> bool:
        """Mark the results that were written since the start of a killed job that no node has recorded; tell whether there is one."""
        if not (starts := self.unrecorded(record.name, record.killed, record.retried)):
            return False
        until_at = max(record.retried[key] for key in starts) if starts.keys() <= record.retried.keys() else None
        backdate = functools.partial(self._request, record, "mark", since_at=min(starts.values()) - CLOCK_SKEW_S, until_at=until_at)
        answers = [self._request(record, "distrust", job=key.split()[0]) for key in starts.keys() - record.retried.keys()]
        for answer in answers + [backdate(path=path) for path in receiver.results()]:
            answer.result()
        return True

    def backdate_rest(self, key: str, since_at: float) -> list[str]:
        """Mark the files that were written since a killed job's start and stay in the grid; return their paths."""
        with self._records.locked(key):
            if (record := self._records.load(key)) is None or not self._open(record):
                return []
            self._tell(record)
            answer = self._request(record, "backdate_rest", rules=rules_of(record), since_at=since_at - CLOCK_SKEW_S)
            said = answer.result().head.get("paths")
            return list(map(str, said if isinstance(said, list) else ()))

    def _changes(self, record: Record, rules: tree.Rules, *, is_early: bool = False) -> Iterator[Frame]:
        self._tell(record)
        return self.link.parts("copy", place=record.place, do="changes", rules=rules, is_early=is_early)

    def has_results(self, record: Record) -> bool:
        """Ask whether a copy holds a file that this machine has not had. The record cannot know about the work of a late job."""
        if not self._open(record):
            return False
        return sum(1 for _left in self._changes(record, rules_of(record)._replace(back=_NOTHING))) > 0

    def retire(self, key: str, tasks: int) -> None:
        """Remove a submission's copy, of which so many tasks have succeeded, unless it has further tasks or results."""
        with self._records.locked(key):
            record = self._records.load(key)
            if record and not (record.is_removed or record.sent_ns or record.tasks > tasks or self.has_results(record)):
                record.note_removed()
                self._records.save(record)
                self.drop(record)

    def drop(self, record: Record) -> None:
        """Remove a copy from the grid."""
        self._told.pop(record.key, None)
        self.link.call("copy.drop", name=record.name)
