"""The MRC's deterministic machine: `apply(kv, seq, command)` is the only way to change its state.

It is a pure function of the ordered store and the command: applied again to the same state it does the same, which is what recovery
from the log rests on, and what a replicated group would. A refused command (FsError) changes nothing and is not logged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from xtreemos.xtreemfs.mrc.machine import (
    ahead,
    attributes,
    copies,
    history,
    names,
    placements,
    quota,
    repairs,
    replies,
    schema,
    transfer,
    volumes,
)
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Overlay
from xtreemos.xtreemfs.mrc.machine.past import keep
from xtreemos.xtreemfs.mrc.machine.snapshots import HANDLERS as SNAPSHOTS
from xtreemos.xtreemfs.mrc.machine.state import Change, State

_HANDLERS: Final[dict[type[do.Command], Callable[[State, Any], Any]]] = {
    **SNAPSHOTS,
    **transfer.HANDLERS,
    do.Create: names.create,
    do.Link: names.link,
    do.Unlink: names.unlink,
    do.Rename: names.rename,
    do.SetAttr: attributes.set_attr,
    do.Update: attributes.update,
    do.SetXattr: attributes.set_xattr,
    do.RemoveXattr: attributes.remove_xattr,
    do.Free: volumes.free,
    do.Writer: volumes.writer,
    do.WritersDone: volumes.writers_done,
    do.OpenSession: volumes.open_session,
    do.CloseSession: volumes.close_session,
    do.Epochs: volumes.epochs,
    do.Begin: volumes.begin,
    do.Synced: volumes.synced,
    do.Principals: volumes.principals,
    do.MakeVolume: volumes.make_volume,
    do.VolumeTold: volumes.volume_told,
    do.RemoveVolume: volumes.remove_volume,
    do.Purge: volumes.purge,
    do.Deleted: volumes.deleted,
    do.SetQuota: volumes.set_quota,
    do.Promise: quota.promise,
    do.SetShare: volumes.set_share,
    do.Reserve: ahead.reserve,
    do.SetAhead: volumes.set_ahead,
    do.BackedUp: volumes.backed_up,
    do.SetOwner: volumes.set_owner,
    do.SetAccount: volumes.set_account,
    do.SetReaders: volumes.set_readers,
    do.SetVerify: volumes.set_verify,
    do.SetDisks: volumes.set_disks,
    do.Strike: copies.strike,
    do.SetCopies: copies.set_copies,
    do.SetReplicationFactor: copies.wish,
    do.Copied: repairs.copied,
    do.Emptied: repairs.emptied,
    do.ReplaceKept: repairs.replace_kept,
    do.Restored: history.restored,
    do.CatchUp: history.catch_up,
}


class Outcome(NamedTuple):
    """What a command answers (see its function), and what changed for those who follow a volume."""

    result: Any
    changes: list[Change]


def apply(kv: Kv, seq: int, command: do.Command, *, again: bool = False) -> Outcome:
    """Carry out command number `seq` (one more than the last); `again`: it is in the log, perhaps from an older version of this program.

    Raises:
        FsError, ChangeUnknown: refused; the store is as it was. Moved: its holders must be asked again (see `namespace`); likewise.
    """
    overlay = Overlay(kv)
    state = State(overlay, seq, again=again)
    if isinstance(command, do.Once):
        replies.admit(state, command)
        result = _HANDLERS[type(command.change)](state, command.change)
        replies.keep(state, command, result)
    elif isinstance(command, do.Ahead):
        ahead.count(state, command)
        result = _HANDLERS[type(command.change)](state, command.change)
    else:
        result = _HANDLERS[type(command)](state, command)
    overlay.put(schema.SEQ, schema.pack64(seq))
    if do.needs_newest(command):
        if not has_format(kv, format_for(command)):
            overlay.put(schema.FORMAT_KEY, format_for(command))
        if do.is_of_move(command):
            placements.follow(kv, (), seq, overlay.flush)
            return Outcome(result, [])

    def write() -> None:
        if not isinstance(command, do.Purge):  # it deletes files only after the last snapshot, which `kv` may still show
            keep(kv, overlay.changed())
        overlay.flush()

    placements.follow(
        kv, {command.ino} if isinstance(command, do.SetReplicationFactor) else placements.affected(overlay), seq, write
    )
    return Outcome(result, state.changes)


def format_for(command: do.Command) -> bytes:
    """Return the format that a command needs for which `commands.needs_newest` holds."""
    if do.is_of_owners(command):
        return schema.OWNERS
    return schema.ENCRYPTION if do.is_of_encryption(command) else schema.MOVES if do.is_of_move(command) else schema.FORMAT


def has_format(kv: Kv, wanted: bytes) -> bool:
    """Tell whether a store has one of `schema.LATER`, or a format that includes it."""
    return kv.get(schema.FORMAT_KEY) in schema.LATER[schema.LATER.index(wanted) :]


def last_seq(kv: Kv) -> int:
    """Return the number of the last command that was applied, 0 if none."""
    return schema.unpack64(kv.get(schema.SEQ) or bytes(8))
