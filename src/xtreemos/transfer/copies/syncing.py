"""The order of steps in sending and fetching, by which a kill at any point loses nothing. It blocks, so it runs in a thread."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from xtreemos.transfer import guard
from xtreemos.transfer.blocking import BlockingFarEnd
from xtreemos.transfer.copies import ignoring, model, tree
from xtreemos.transfer.copies.receiving import Receiver
from xtreemos.transfer.copies.records import KEPT_DAYS, SHARED, UNFETCHED_DAYS, Record, Records, Row
from xtreemos.transfer.copies.sending import Sender
from xtreemos.transfer.errors import CopyFailed
from xtreemos.transfer.farend import Say
from xtreemos.transfer.wire import Frame, shown

ROWS_PER_FRAME: Final = 64


class Caller(NamedTuple):
    """Where the lines for the user go, and the user's limit."""

    say: Say
    bytes_max: int = model.SENT_BYTES_MAX


def rules_of(record: Record) -> tree.Rules:
    """Return the present rules of a copy's folder."""
    return ignoring.rules_of(record.root, with_software=record.with_software, back=record.back)


class Syncer:
    """Works on copies through one far end. After any error, close the far end; the step can be repeated with a new one."""

    def __init__(self, link: BlockingFarEnd, records: Records) -> None:
        self.link = link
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

    def send(self, wanted: Record, caller: Caller, *, is_in_use: bool = False, for_job: bool = True) -> None:
        """Bring a folder's shared copy up to date. Results of an interrupted run are fetched first, so that none is overwritten."""
        with self._records.locked(wanted.key):
            stored = self._records.load(wanted.key)
            record, is_cold = stored or wanted, wanted.key not in self._told
            if not (exists := self._open(record)):
                record.rows.clear()
                record.note_fetched()
            elif stored and not is_in_use and (record.sent_ns or is_cold):
                self._fetch(record, caller, is_last=True)
            record.choose(with_software=wanted.with_software, back=wanted.back if for_job else record.back)
            find_lost = self._ask_lost(record) if exists and not is_in_use else list[str]
            if for_job:
                record.note_sent(time.time_ns())
            caller.say(self._send(record, record.root, rules_of(record), caller, is_new=not exists))
            if lost := record.rows.keys() & find_lost():
                record.rows.update(dict.fromkeys(lost, Row(tree.UNKNOWN)))
                caller.say(f"the copy had lost files: {self._send(record, record.root, rules_of(record), caller, is_new=False)}")

    def _ask_lost(self, record: Record) -> Callable[[], list[str]]:
        """Ask which entries were removed from the copy between jobs. The answer is awaited later, so it costs no round trip."""
        self._tell(record)
        rows, answer = sorted(record.signatures().items()), self._request(record, "lost")
        return lambda: [path for path, signature in itertools.compress(rows, answer.result().data) if signature != tree.UNKNOWN]

    def send_own(self, record: Record, caller: Caller) -> None:
        """Make the copy of a submission, from its frozen files if it has some. Files that the shared copy has are not sent."""
        with self._records.locked(record.key):
            frozen, seed = self._records.frozen(record.key), self._records.load(self._records.key_of(record.root))
            if not self._open(record):
                record.rows.clear()
            record.note_sent(time.time_ns())
            source, rules = (str(frozen), tree.Rules(with_software=True)) if frozen.exists() else (record.root, rules_of(record))
            self._send(record, source, rules, Caller(caller.say, sys.maxsize), is_new=True, seed=seed)
            self._tell(record)
            self._request(record, "rest", days=UNFETCHED_DAYS)
            if frozen.exists():  # half of a frozen folder must never be sent
                shutil.rmtree(frozen.rename(self._records.frozen(f"sent-{record.key}")))

    def _send(
        self, record: Record, source: str, rules: tree.Rules, caller: Caller, *, is_new: bool, seed: Record | None = None
    ) -> str:
        with contextlib.closing(guard.Folder(source)) as folder:
            sender = Sender(folder, record, rules, seed=seed, bytes_max=caller.bytes_max)
            self._records.save(record)
            try:
                begun = self._request(record, "begin", is_new=is_new, days=UNFETCHED_DAYS if record.sent_ns else KEPT_DAYS)
                return sender.run(functools.partial(self._request, record), begun, caller.say)
            finally:
                self._records.save(record)

    def fetch(self, key: str, caller: Caller, *, is_last: bool = True, back: list[str] | None = None, drop: bool = False) -> None:
        """Fetch results. `is_last`: no job runs in the copy any more. With `drop`, it is removed unless it holds further results."""
        with self._records.locked(key):
            record = self._records.load(key)
            if record is None or record.is_removed:
                return
            if not os.path.isdir(record.root):
                raise CopyFailed(f"the folder {shown(record.root)} is gone", f"to get the results: {record.download}")
            if not self._open(record):
                if not (record.rows or record.sent_ns or record.tasks):  # only `xos sub --later` has used the folder
                    return
                raise CopyFailed(f"the copy ~/{tree.TOP}/{record.name} is not in the grid any more, so there are no results")
            record.choose(with_software=False, back=record.back if back is None else back)
            if not key.startswith(SHARED) and record.sent_ns:
                self._keep_edits_newer(record)
            if self._fetch(record, caller, is_last=is_last) and drop:
                record.note_removed()
                self._records.save(record)
                self.drop(record)
            elif record.tasks and record.has_more:
                caller.say(f"the rest stays for {KEPT_DAYS} days; to get it: {record.download}")

    def _keep_edits_newer(self, own: Record) -> None:
        """A submission's results reach the shared copy with a new time. Later edits must get one too, or make would miss them."""
        with self._records.locked(key := self._records.key_of(own.root)):
            if shared := self._records.load(key):
                for path, row in shared.rows.items():
                    if row.mtime_ns > own.sent_ns and not row.is_result:
                        shared.rows[path] = row._replace(version="", mtime_ns=0)
                self._records.save(shared)

    def _fetch(self, record: Record, caller: Caller, *, is_last: bool) -> bool:
        rules, bytes_max = rules_of(record), caller.bytes_max * model.RESULTS_FACTOR
        self._tell(record)
        with contextlib.closing(Receiver(record, rules, bytes_max=bytes_max, removes=bool(record.sent_ns))) as receiver:
            try:
                is_whole = receiver.run(self.link.parts("copy", place=record.place, do="changes", rules=rules))
                if is_last:
                    record.note_fetched(has_more=not is_whole)
            finally:
                for line in receiver.lines():
                    caller.say(line)
                self._records.save(record)
        self._tell(record)
        self._request(record, "rest", days=KEPT_DAYS if is_last else UNFETCHED_DAYS)  # if it fails, the copy only stays longer
        return is_whole

    def drop(self, record: Record) -> None:
        """Remove a copy from the grid."""
        self._told.pop(record.key, None)
        self.link.call("copy.drop", name=record.name)
