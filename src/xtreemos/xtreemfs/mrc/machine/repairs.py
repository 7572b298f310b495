"""Commands about copies that are made of files which have too few, or are on object servers that go. Pure functions of the state."""

from __future__ import annotations

import msgspec

from xtreemos.xtreemfs.model import Layout, Replica
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import past, placements, schema
from xtreemos.xtreemfs.mrc.machine.model import Cold, Struck
from xtreemos.xtreemfs.mrc.machine.state import State


def copied(state: State, c: do.Copied) -> Layout | None:
    """See `commands.Copied`. Returns the new layout, None if nothing was done."""
    cold = state.cold(c.ino)
    if cold.layout is None or cold.layout.version != c.version or state.find_inode(c.ino) is None:
        return None
    held = cold.layout.osds
    if len(c.osds) != len(cold.layout.replicas[0].osds) or held & set(c.osds):
        return None
    stay = tuple(replica for replica in cold.layout.replicas if not set(replica.osds) & set(c.instead))
    gone = {osd for replica in cold.layout.replicas if replica not in stay for osd in replica.osds}
    layout = msgspec.structs.replace(cold.layout, version=c.version + 1, replicas=(*stay, Replica(c.osds, past=c.past)))
    for osd in c.osds:
        state.put_struck(osd, c.ino, None)
    for osd in sorted(gone):
        state.put_struck(osd, c.ino, Struck(c.version, len(c.osds)))
    state.put_cold(c.ino, layout=layout, struck=tuple(sorted({*cold.struck, *gone} - set(c.osds))))
    return layout


def replace_kept(state: State, c: do.ReplaceKept) -> Layout | None:
    """See `commands.ReplaceKept`. Returns the new layout, None if nothing was done."""
    file, kept = placements.find(state.kv, c.ino), past.last_kept(state.kv, schema.COLD + schema.pack64(c.ino))
    if file is None or file.is_live or kept is None or file.layout.version != c.version:
        return None
    old = file.layout.replicas
    taken = file.layout.osds | set(state.garbage(c.ino))
    if c.osds and (len(c.osds) != len(old[0].osds) or taken & set(c.osds)):
        return None
    gone = tuple(replica for replica in old if set(replica.osds) & set(c.instead))
    replicas = tuple(replica for replica in old if replica not in gone) + ((Replica(c.osds, past=c.past),) if c.osds else ())
    if not replicas:
        return None
    layout = msgspec.structs.replace(file.layout, version=c.version + 1, replicas=replicas)
    state.kv.put(kept[0], past.THERE + msgspec.msgpack.encode(Cold(layout)))
    if gone:
        state.add_garbage(c.ino, msgspec.structs.replace(layout, replicas=gone))
    return layout


def emptied(state: State, c: do.Emptied) -> None:
    """See `commands.Emptied`. The file's `Cold` still names the OSD: its empty column goes with the file."""
    for ino in c.inos:
        state.put_struck(c.osd, ino, None)
