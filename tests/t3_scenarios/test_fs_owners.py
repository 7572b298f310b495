"""Who owns what, as the kernel of a node is told, and who may go on with it: a mount's own operations before a real metadata server, without a kernel."""

from __future__ import annotations

import asyncio
import errno
import os

import msgspec
import pytest

from kits.mount import PEOPLE, People, answer, next_process, with_mount
from kits.mrc import DIR, run
from xtreemos.xtreemfs.client.operations.names import EXCHANGE
from xtreemos.xtreemfs.client.session import session as sessions
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import FMODE_EXEC, OPEN_KILL_SUIDGID
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease.holder_model import Tick
from xtreemos.xtreemfs.model import NUMBER_BITS, Level, make_ino
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.messages import OsdWrites
from xtreemos.xtreemfs.striping import Answer

pytestmark = pytest.mark.integrity


def test_who_makes_the_first_file_on_a_node_is_shown_as_its_owner(tmp_path):
    """Else the kernel refuses them the next chmod: `sed -i` and `cp -p` make a file and set its mode at once."""

    async def work(ops, root):
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        made = await ops.create(m.Create(1, root, PEOPLE["alice"], PEOPLE["alice"], 0, flags, 0o600, 0, 0, b"f"))
        assert (made.entry.attr.uid, made.entry.attr.gid) == (PEOPLE["alice"], PEOPLE["alice"])

    run(tmp_path, lambda grid: with_mount(grid, work))


def test_whose_a_file_is_that_another_node_has_just_made_is_asked_for_at_the_next_look(tmp_path):
    async def work(grid):
        async def look(ops, root):
            other = await grid.client(b"local:alice")
            folder = (await other.create(root, "d", DIR | 0o755)).entry.attr.ino
            await other.create(folder, "f")
            found = await ops.create(m.Create(1, folder, PEOPLE["bob"], PEOPLE["bob"], 0, os.O_CREAT, 0o600, 0, 0, b"f"))
            assert found.entry.attr_valid_ns == 0
            shown = await ops.getattr(m.GetAttr(2, found.entry.nodeid, PEOPLE["bob"], PEOPLE["bob"], 0, None))
            assert shown.attr.uid == PEOPLE["alice"]

        await with_mount(grid, look)

    run(tmp_path, work)


def test_no_file_is_made_ahead_at_an_object_server_that_its_owner_has_ended(tmp_path):
    """Places come with the numbers for new files, which are good for a minute."""

    async def work(grid):
        async def make(ops, root):
            places = []
            for number in range(60):
                if number == 40:
                    assert ops.client.ahead_of(ops.client.session_of(root)).reserve.numbers.left(root >> NUMBER_BITS)
                    await grid.beat("n1", free_bytes=1 << 40, state="away")
                made = ops.create(m.Create(number, root, PEOPLE["alice"], PEOPLE["alice"], 0, os.O_RDWR, 0o600, 0, 0, b"%d" % number))
                made = made if isinstance(made, m.Created) else await made
                places += ops.client.inodes.get(made.entry.nodeid).layout.replicas[0].osds
                await asyncio.sleep(0.01)
            assert places == ["n1"] * 40 + ["n2"] * 20

        await with_mount(grid, make, ahead=True)

    run(tmp_path, work)


def test_another_users_program_keeps_an_open_file_of_a_closed_home_when_the_metadata_server_starts_again(tmp_path):
    """A program gets it with its start, or by a socket; and the kernel writes mapped pages back as nobody."""

    async def work(grid):
        async def hand_over(ops, root):
            alice, bob = PEOPLE["alice"], PEOPLE["bob"]
            made = await ops.create(m.Create(1, root, alice, alice, 0, os.O_RDWR, 0o600, 0, 0, b"f"))
            node, fh = made.entry.nodeid, made.opened.fh
            owner = await grid.client()
            await owner.call("mrc.setattr", p.SetAttr(owner.who, root, 1, mode=0o700))
            await owner.call("mrc.bye", p.Bye(owner.id))
            await grid.stop()
            await grid.start()
            for uid in (bob, 0):
                inode = ops.client.inodes.get(node)
                inode.fresh = False
                assert (await ops.getattr(m.GetAttr(2, node, uid, uid, 0, fh))).attr.uid == alice
                inode.fresh = False
                inode.capabilities.clear()
                assert await ops.read(m.Read(3, node, uid, uid, 0, fh, 0, 4096, 0, 0, os.O_RDWR)) == b""

        await with_mount(grid, hand_over)

    run(tmp_path, work)


def test_a_file_that_was_closed_to_others_stays_open_for_them_when_the_metadata_server_starts_again(tmp_path):
    async def work(grid):
        async def go_on(ops, root):
            bob, owner = PEOPLE["bob"], await grid.client()
            ino = (await owner.create(root, "f", 0o100644)).entry.attr.ino
            found = await ops.lookup(m.Lookup(1, root, bob, bob, 0, b"f"))
            fh = (await ops.open(m.Open(2, found.nodeid, bob, bob, 0, os.O_RDONLY, 0))).fh
            await owner.call("mrc.setattr", p.SetAttr(owner.who, ino, 1, mode=0o600))
            await owner.call("mrc.bye", p.Bye(owner.id))
            await grid.stop()
            await grid.start()
            ops.client.inodes.get(found.nodeid).capabilities.clear()
            assert await ops.read(m.Read(3, found.nodeid, bob, bob, 0, fh, 0, 4096, 0, 0, os.O_RDONLY)) == b""

        await with_mount(grid, go_on)

    run(tmp_path, work)


@pytest.mark.parametrize("cached", [False, True])
def test_it_stays_open_too_when_the_mount_process_is_killed_before_the_metadata_server_has_heard_of_it_again(tmp_path, cached):
    async def work(grid):
        async def go_on(ops, root):
            alice, bob, owner = PEOPLE["alice"], PEOPLE["bob"], await grid.client()
            if cached:  # the metadata server does not hear that bob opens it
                made = await ops.create(m.Create(1, root, alice, alice, 0, os.O_RDWR, 0o644, 0, 0, b"f"))
                ino, opened = made.entry.nodeid, ops.open(m.Open(2, made.entry.nodeid, bob, bob, 0, os.O_RDONLY, 0))
                ops.release(m.Release(3, ino, alice, alice, 0, made.opened.fh, os.O_RDWR, 0, 0))
            else:
                ino = (await owner.create(root, "f", 0o100644)).entry.attr.ino
                await ops.lookup(m.Lookup(1, root, bob, bob, 0, b"f"))
                opened = await ops.open(m.Open(2, ino, bob, bob, 0, os.O_RDONLY, 0))
            await owner.call("mrc.setattr", p.SetAttr(owner.who, ino, 1, mode=0o600))
            await owner.call("mrc.bye", p.Bye(owner.id))
            await grid.stop()
            await grid.start()
            after = await next_process(ops.client)
            try:
                await after.client.session_of(ino).link.wait_up()
                assert await after.read(m.Read(3, ino, bob, bob, 0, opened.fh, 0, 4096, 0, 0, os.O_RDONLY)) == b""
            finally:
                await after.client.close()

        await with_mount(grid, go_on, people=People(*PEOPLE.values()))

    run(tmp_path, work)


def test_the_kernel_writes_back_what_was_mapped_though_an_older_mount_process_did_not_note_who_opened_it(tmp_path):
    async def work(grid):
        async def go_on(ops, root):
            alice = PEOPLE["alice"]
            made = await ops.create(m.Create(1, root, alice, alice, 0, os.O_RDWR, 0o600, 0, 0, b"f"))
            ino, fh = made.entry.nodeid, made.opened.fh
            ops.client.ledger.close(fh)
            ops.client.ledger.open(fh, ino, os.O_RDWR, 0)
            after = await next_process(ops.client)
            try:
                kernel = m.Request(2, ino, 0, 0, 0)
                inode = await after.client.grants.acquire(after.client.session_of(ino), ino, kernel, Level.WRITE, "")
                assert "w" in inode.capabilities
            finally:
                await after.client.close()

        await with_mount(grid, go_on, people=People(*PEOPLE.values()))

    run(tmp_path, work)


def test_who_has_logged_out_and_left_a_file_open_keeps_nobody_from_looking_at_it(tmp_path):
    class SomeLeft(People):
        async def tickets(self, uid):
            return [] if uid == PEOPLE["alice"] and self.left else await super().tickets(uid)

        left = False

    async def work(grid):
        async def look(ops, root):
            alice, bob = PEOPLE["alice"], PEOPLE["bob"]
            made = await ops.create(m.Create(1, root, alice, alice, 0, os.O_RDWR, 0o644, 0, 0, b"f"))
            SomeLeft.left = True
            other = await grid.client(b"local:bob")
            bobs = (await other.create(make_ino((await other.mkvol("bobs")).id, 1), "f")).entry.attr.uid
            owner = await grid.client()
            await owner.act(b"local:alice", root_of=root >> NUMBER_BITS)
            await owner.call("mrc.setattr", p.SetAttr(owner.who, root, 1, mode=0o700, uid=bobs))
            for session in ops.client.sessions.values():
                session.actors.forget(alice)
            ops.client.inodes.get(made.entry.nodeid).fresh = False
            assert (await ops.getattr(m.GetAttr(2, made.entry.nodeid, bob, bob, 0, None))).attr.uid == alice

        await with_mount(grid, look, people=SomeLeft())

    run(tmp_path, work)


def test_the_metadata_server_knows_of_a_file_that_is_opened_after_another_node_changed_it(tmp_path):
    """Else it frees the file when its last name goes, though it is open."""

    async def work(grid):
        async def reopen(ops, root):
            alice = PEOPLE["alice"]
            other = await grid.client()
            ino = (await other.create(root, "f", 0o100644)).entry.attr.ino
            await other.call("mrc.release", p.Release(ino, 0))
            found = await ops.lookup(m.Lookup(1, root, alice, alice, 0, b"f"))
            opening = m.Open(2, found.nodeid, alice, alice, 0, os.O_RDONLY, 0)
            opened = ops.open(opening)
            opened = opened if isinstance(opened, m.Opened) else await opened
            ops.release(m.Release(3, found.nodeid, alice, alice, 0, opened.fh, os.O_RDONLY, 0, 0))
            await other.acquire(ino, 2, "w")
            opened = ops.open(opening)
            if not isinstance(opened, m.Opened):
                await opened
            await other.unlink(root, "f")
            assert grid.server.core.state.find_inode(ino) is not None
            assert grid.server.core.leasing.table.has(ops.client.session_of(ino).client, ino)

        await with_mount(grid, reopen)

    run(tmp_path, work)


def test_a_program_that_may_not_be_read_is_started_on_a_node_that_has_not_seen_it(tmp_path):
    async def work(grid):
        async def start(ops, root):
            bob = PEOPLE["bob"]
            other = await grid.client()
            await other.create(root, "program", 0o100711)
            found = await ops.lookup(m.Lookup(1, root, bob, bob, 0, b"program"))
            with pytest.raises(FuseError):
                await ops.open(m.Open(2, found.nodeid, bob, bob, 0, os.O_RDONLY, 0))
            assert (await ops.open(m.Open(2, found.nodeid, bob, bob, 0, os.O_RDONLY | FMODE_EXEC, 0))).fh

        await with_mount(grid, start)

    run(tmp_path, work)


@pytest.mark.parametrize(("who", "left"), [("alice", 0o2666), ("bob", 0o666)])
def test_a_file_keeps_its_set_group_id_bit_when_a_member_of_its_group_cuts_it(tmp_path, who, left):
    async def work(grid):
        async def cut(ops, root):
            async def osd(_node, _method, _make, **_more):
                return Answer(["boot", 0, 0], b"", [])

            ops.client.osds.call = osd
            uid, other = PEOPLE[who], await grid.client()
            ino = (await other.create(root, "f")).entry.attr.ino
            await other.call("mrc.setattr", p.SetAttr(other.who, ino, 1, mode=0o2666))
            found = await ops.lookup(m.Lookup(1, root, uid, uid, 0, b"f"))
            await ops.open(m.Open(2, found.nodeid, uid, uid, 0, os.O_WRONLY | os.O_TRUNC, OPEN_KILL_SUIDGID))
            assert (await other.getattr(ino)).attr.mode & 0o7777 == left

        await with_mount(grid, cut)

    run(tmp_path, work)


def test_bytes_that_wait_and_those_to_be_synced_outlive_the_capability_that_they_were_written_with(tmp_path):
    """It is good for 12 h; a log gets a line now and then."""

    async def work(grid):
        async def write(ops, root):
            asked = []

            async def osd(_node, method, make, **_more):
                message, written = make(), ["boot", 1, 8]
                answers = [written] * len(message.patches) if isinstance(message, OsdWrites) else [written]
                asked.extend([method] * len(answers))
                return Answer(answers if isinstance(message, OsdWrites) else written, b"", [])

            def end_capability():
                record, capability = inode.capabilities["w"]
                inode.capabilities["w"] = record, msgspec.structs.replace(capability, expires_at=0)

            ops.client.osds.call = osd
            who = (root, PEOPLE["alice"], PEOPLE["alice"], 0)
            made = await ops.create(m.Create(1, *who, os.O_RDWR, 0o600, 0, 0, b"log"))
            node, fh = made.entry.nodeid, made.opened.fh
            inode = ops.client.inodes.get(node)
            for size in (1, 200_000):
                ops.write(m.Write(2, node, *who[1:], fh, 0, 0, 0, os.O_RDWR, b"x" * size))
                end_capability()
                await inode.data.flush()
                end_capability()
                await ops.fsync(m.Fsync(3, node, *who[1:], fh, datasync=False))
            ops.write(m.Write(4, node, *who[1:], fh, 0, 0, 0, os.O_RDWR, b"last"))
            end_capability()
            await (await grid.client()).acquire(node, 1, "r")
            assert asked == ["osd.writes", "osd.sync", "osd.write", "osd.sync", "osd.writes"]
            assert not inode.data.errors

        await with_mount(grid, write)

    run(tmp_path, work)


def test_nothing_is_lost_where_the_clock_of_an_object_server_is_set_forward(tmp_path):
    """The session tokens that it was shown before are over at once, and the next renewal is seconds away."""

    async def work(grid):
        async def write(ops, root):
            ended = set()

            async def osd(_node, _method, make, **_more):
                message, written = make(), ["boot", 1, 8]
                many = isinstance(message, OsdWrites)
                if (message.patches[0] if many else message).rights.session in ended:
                    if many:
                        return Answer([errno.EACCES] * len(message.patches), b"", [])
                    raise FuseError(errno.EACCES)
                return Answer([written] * len(message.patches) if many else written, b"", [])

            ops.client.osds.call = osd
            session, who = ops.client.session_of(root), (root, PEOPLE["alice"], PEOPLE["alice"], 0)
            made = await ops.create(m.Create(1, *who, os.O_RDWR, 0o600, 0, 0, b"f"))
            node, fh = made.entry.nodeid, made.opened.fh
            for size in (1, 100_000):
                ops.write(m.Write(2, node, *who[1:], fh, 0, 0, 0, os.O_RDWR, b"x" * size))
                ended.add(session.token)
                await ops.client.inodes.get(node).data.flush()
                ended.add(session.token)
                await asyncio.sleep(0.002)  # two tokens of one millisecond are the same
                await ops.fsync(m.Fsync(3, node, *who[1:], fh, datasync=False))
            assert len(ended) == 4

        await with_mount(grid, write)

    run(tmp_path, work)


def test_a_file_and_a_folder_that_change_places_are_known_by_their_new_names_also_if_the_kernel_may_not_keep_these(tmp_path):
    async def work(ops, root):
        ops.client.has_epochs = True
        at = 1, root, PEOPLE["alice"], PEOPLE["alice"], 0
        folder = (await answer(ops.mkdir(m.MkDir(*at, 0o755, 0, b"d")))).nodeid
        file = (await answer(ops.create(m.Create(*at, os.O_RDWR, 0o600, 0, 0, b"f")))).entry.nodeid
        known, inodes = ops.client.kernel_names.notes, ops.client.inodes
        for name in (b"d", b"f"):
            await answer(ops.lookup(m.Lookup(*at, name)))
        assert (known.is_folder(root, b"d"), known.is_folder(root, b"f")) == (True, False)
        await answer(ops.rename(m.Rename(*at, root, EXCHANGE, b"d", b"f")))
        assert (known.is_folder(root, b"d"), known.is_folder(root, b"f")) == (False, True)
        assert (inodes.get(folder).kernel.known_as, inodes.get(file).kernel.known_as) == ((root, b"f"), (root, b"d"))
        inodes.get(file).kernel.known_as = None
        ops.client.has_epochs = False
        await answer(ops.lookup(m.Lookup(*at, b"d")))
        assert inodes.get(file).kernel.known_as == (root, b"d")

    run(tmp_path, lambda grid: with_mount(grid, work))


@pytest.mark.parametrize("sleep_s", [0, 3600])
def test_a_session_that_ran_out_while_the_machine_slept_has_ended_early_for_the_kernel(tmp_path, monkeypatch, sleep_s):
    async def work(ops, root):
        await answer(ops.mkdir(m.MkDir(1, root, PEOPLE["alice"], PEOPLE["alice"], 0, 0o755, 0, b"d")))
        ends, later_s, slept_s = [], sessions.now_s() + 3600, sessions.slept_s() + sleep_s
        with monkeypatch.context() as patch:
            patch.setattr(ops.client.recall, "suspended", lambda _session, early: ends.append(early))
            patch.setattr(sessions, "now_s", lambda: later_s)
            patch.setattr(sessions, "slept_s", lambda: slept_s)
            ops.client.session_of(root).feed(Tick())
        assert ends == [bool(sleep_s)]

    run(tmp_path, lambda grid: with_mount(grid, work))
