"""What a node whose root is an attacker tries at an MRC: over a real Unix socket, with messages that no client of ours would send."""

import asyncio
import errno
import time

import pytest

from kits.mrc import DIR, FILE, run, until
from xtreemos.errors import RemoteError
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lease import locks
from xtreemos.xtreemfs.model import make_ino
from xtreemos.xtreemfs.mrc import executed, leases
from xtreemos.xtreemfs.mrc.methods import sessions
from xtreemos.xtreemfs.protocol import async_metadata as pa
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.messages import Executing

pytestmark = [pytest.mark.needs("uid 0"), pytest.mark.guard]


async def refused(call, *numbers):
    with pytest.raises(FsError) as found:
        await call
    assert found.value.errno in numbers


async def volumes(grid, mode=0o755):
    """Return (alice, a file of hers, mallory as root of his own volume, a file of his)."""
    alice, mallory = await grid.client(), await grid.client(b"local:mallory")
    hers, his = await alice.mkvol("hers"), await mallory.mkvol("his")
    file = (await alice.create(make_ino(hers.id, 1), "private", FILE | 0o644)).entry
    await alice.call("mrc.setattr", p.SetAttr(alice.who, make_ino(hers.id, 1), time.time_ns(), mode=mode))
    mallory.who = p.Who((await mallory.act(b"local:mallory", root_of=his.id)).actor, 0, 0)
    return alice, file.attr, mallory, (await mallory.create(make_ino(his.id, 1), "any")).entry


def test_root_of_one_volume_changes_nothing_in_another(tmp_path):
    async def work(grid):
        _alice, file, mallory, own = await volumes(grid)
        folder, now = make_ino(file.ino >> 40, 1), time.time_ns()
        changes = (
            pa.SetAttr(file.ino, now, mode=0o666, uid=4242),
            pa.Remove(folder, b"private", file.ino, now),
            pa.Link(file.ino, folder, b"second", now),
            pa.Rename(folder, b"private", folder, b"b", file.ino, now),
            pa.Create(folder, file.ino + 100, b"new", DIR | 0o700, 0, now),
        )
        for change in changes:
            step = pa.Step(mallory.who, 1, ((own.attr.ino, own.epoch),), change)
            assert await mallory.call("mrc.tell", pa.Tell((step,))) == [errno.EXDEV]
        assert grid.server.core.state.inode(file.ino).mode == file.mode

    run(tmp_path, work)


def test_no_member_takes_a_volume_name_that_belongs_to_another_user(tmp_path):
    async def work(grid):
        mallory = await grid.client(b"local:mallory")
        names = ("images-dora", "checkpoints-dora", "checkpoints-dora.0123456789abcdef012")
        for name in names:
            with pytest.raises(RemoteError, match="reserved for a member called dora"):
                await mallory.mkvol(name)
        for name in ("images-mallory", "images-2027", "images-dora.old", "checkpoints"):
            assert (await mallory.mkvol(name)).owner == "mallory"
        dora = await grid.client(b"local:dora")
        assert [(await dora.mkvol(name)).owner for name in names] == ["dora"] * 3

    run(tmp_path, work)


def test_nothing_is_changed_ahead_without_its_own_lease(tmp_path):
    async def work(grid):
        _alice, _file, mallory, own = await volumes(grid)
        root, now = make_ino(own.attr.ino >> 40, 1), time.time_ns()
        other = (await mallory.create(root, "other")).entry.attr.ino
        await mallory.call("mrc.release", p.Release(other, 0))
        for change in (pa.SetAttr(other, now, mode=0o666), pa.Remove(root, b"other", other, now)):
            step = pa.Step(mallory.who, 1, ((own.attr.ino, own.epoch),), change)
            assert await mallory.call("mrc.tell", pa.Tell((step,))) == [errno.ESTALE]

    run(tmp_path, work)


def test_nobody_has_what_is_not_there_nor_writes_past_the_server_what_he_did_not_open(tmp_path):
    async def work(grid):
        alice, file, mallory, _own = await volumes(grid)
        await refused(mallory.call("mrc.release", p.Release(file.ino, 0, 0, None, True, 2)), errno.EACCES)
        await refused(mallory.call("mrc.release", p.Release(file.ino + 1, 0, 0, None, True)), errno.ESTALE)
        await mallory.call("mrc.releases", p.Releases(tuple(p.Release(file.ino + at, 0, pin=True) for at in range(1, 200))))
        made = await alice.create(make_ino(file.ino >> 40, 1), "next")
        assert made.entry.level == 2, "nobody holds what is not there yet"

    run(tmp_path, work)


def test_who_may_read_gets_no_right_to_write_by_a_lease_or_by_an_older_answer(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        eve = await grid.client(b"local:eve")
        await refused(eve.acquire(file.ino, 2, "r"), errno.EACCES)
        assert (await eve.acquire(file.ino, 1, "r")).level == 1
        folder, once = make_ino(file.ino >> 40, 1), p.Once(eve.welcome.life, 1, 1)
        await alice.call("mrc.setattr", p.SetAttr(alice.who, folder, time.time_ns(), mode=0o777))
        await eve.call("mrc.link", p.Link(eve.who, file.ino, folder, b"mine", time.time_ns()), p.Made, once)
        await eve.call("mrc.create", p.Create(eve.who, folder, b"mine", FILE | 0o600, 0, time.time_ns()), p.Made, once)
        await refused(eve.acquire(file.ino, 2, ""), errno.EACCES)

    run(tmp_path, work)


def test_who_comes_back_has_nothing_of_what_is_not_there(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        claims = tuple(p.Held(file.ino + at, 1, 0, True) for at in range(1, 200))
        other = await grid.client(b"local:eve", held=claims)
        assert set(other.welcome.lost) == {claim.ino for claim in claims}
        assert (await alice.create(make_ino(file.ino >> 40, 1), "next")).entry.level == 2

    run(tmp_path, work)


def test_only_who_may_execute_a_file_keeps_others_from_writing_it_and_only_while_his_session_lasts(tmp_path, monkeypatch):
    monkeypatch.setattr(executed, "FILES_MAX", 1)
    now = [1000.0]
    monkeypatch.setattr(leases, "now_s", lambda: now[0])

    async def work(grid):
        alice, file, mallory, _own = await volumes(grid)
        eve, program = await grid.client(b"local:eve"), (await alice.create(make_ino(file.ino >> 40, 1), "program", FILE | 0o711)).entry.attr
        for other in (eve, mallory):
            await refused(other.call("mrc.executing", Executing(other.who, file.ino)), errno.EACCES)
        assert await alice.acquire(file.ino, 2, "w")
        await eve.call("mrc.executing", Executing(eve.who, program.ino))
        await refused(eve.call("mrc.executing", Executing(eve.who, make_ino(file.ino >> 40, 1))), errno.ENFILE)
        await refused(alice.acquire(program.ino, 2, "w"), errno.ETXTBSY)
        for _write in range(2):
            alice.recalls.clear()
            assert await alice.acquire(program.ino, 2, ""), "she has it open"
            await until(lambda: alice.recalls)  # else she could open it again without asking
        for _second in range(12):
            now[0] += 1
            await alice.call("mrc.renew", p.Renew(alice.id))
        grid.server.leasing.tick()
        assert await alice.acquire(program.ino, 2, "w")

    run(tmp_path, work)


def test_after_a_restart_nobody_writes_what_others_say_they_execute_if_it_is_a_program_that_they_have_open(tmp_path):
    async def work(grid):
        alice, eve = await grid.client(), await grid.client(b"local:eve")
        root = make_ino((await alice.mkvol("hers")).id, 1)
        runs, closed, text = [(await alice.create(root, name, FILE | mode)).entry.attr.ino for name, mode in (("a", 0o700), ("b", 0o700), ("c", 0o644))]
        await grid.stop()
        await grid.start()
        alice = await grid.again(alice)
        writing = asyncio.create_task(alice.acquire(runs, 2, "w"))
        held = (p.Held(runs, 0, 0, True), p.Held(text, 0, 0, True))
        eve = await grid.again(eve, ticket=b"local:eve", held=held, executed=(runs, closed, text))
        await refused(writing, errno.ETXTBSY)
        for ino in (closed, text):
            assert await alice.acquire(ino, 2, "w")
        await grid.again(eve, ticket=b"local:eve", held=held)
        assert await alice.acquire(runs, 2, "w")

    run(tmp_path, work)


def test_what_a_client_has_locked_is_bounded_and_its_ranges_are_ranges(tmp_path, monkeypatch):
    monkeypatch.setattr(locks, "ROWS_PER_CLIENT_MAX", 2)

    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        for start in (0, 20):
            assert await alice.call("mrc.lock", p.SetLock(alice.who, p.LockRow(file.ino, "p", 1, start, start + 9, True, 7), False))
        await refused(alice.call("mrc.lock", p.SetLock(alice.who, p.LockRow(file.ino, "p", 1, 40, 49, True, 7), False)), errno.ENOLCK)
        await refused(alice.call("mrc.unlock", p.Unlock(alice.who, file.ino, "p", 1, 5, 5)), errno.ENOLCK)
        await refused(alice.call("mrc.unlock", p.Unlock(alice.who, file.ino, "p", 1, 9, 3)), errno.EINVAL)
        await alice.call("mrc.unlock", p.Unlock(alice.who, file.ino, "p", 1, 5, 9))
        assert [(row.start, row.end) for _client, row in grid.server.locking.locks.rows()] == [(0, 4), (20, 29)]

    run(tmp_path, work)


def test_a_node_has_so_many_sessions_and_those_that_expired_give_way(tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_PER_NODE_MAX", 2)
    now = [1000.0]
    monkeypatch.setattr(leases, "now_s", lambda: now[0])

    async def work(grid):
        one, two = await grid.client(), await grid.client()
        with pytest.raises(RemoteError, match="node n1 has 2 sessions here"):
            await grid.client()
        two.cut()
        now[0] += 6
        await one.call("mrc.renew", p.Renew(one.id))
        now[0] += 6
        three = await grid.client()
        assert set(grid.server.worker.opening.nodes) == {one.id, three.id}
        await one.call("mrc.renew", p.Renew(one.id))

    run(tmp_path, work)


def test_a_node_that_calls_the_session_of_another_node_dead_is_served_and_ends_nothing(tmp_path):
    """A machine that has become the core node by a restore names the sessions that it had under its former name."""

    async def work(grid):
        former = await grid.client()
        grid.server.worker.opening.nodes[former.id] = "n3"
        await grid.client(dead=(former.id,))
        assert not grid.server.worker.opening._core.leasing.table.is_spent(former.id)

    run(tmp_path, work)


def test_what_one_message_says_of_leases_is_bounded_and_a_refused_opening_leaves_nothing(tmp_path, monkeypatch):
    async def work(grid):
        alice = await grid.client()
        await refused(alice.call("mrc.forget", p.Forget((1,) * 1025)), errno.EINVAL)
        with pytest.raises(RemoteError, match="too much is claimed"):
            await grid.client(held=(p.Held(1, 1, 0, False), p.Held(1, 1, 0, False)))
        monkeypatch.setattr("xtreemos.xtreemfs.lease.table.SESSIONS_MAX", 1)
        with pytest.raises(RemoteError, match="no session here"):
            await grid.client(locks=(p.LockRow(1, "p", 1, 0, 9, True, 7),))
        assert not grid.server.worker.opening._said

    run(tmp_path, work)


def test_what_is_too_long_for_the_log_is_refused_and_the_server_goes_on(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        folder = make_ino(file.ino >> 40, 1)
        await refused(alice.call("mrc.unlink", p.Unlink(alice.who, folder, b"x" * 1_100_000, 1)), errno.E2BIG)
        who = p.Who(alice.who.actor, groups=tuple(range(400_000)))
        await refused(alice.call("mrc.unlink", p.Unlink(who, folder, b"absent", 1)), errno.E2BIG, errno.ENOENT)
        await alice.create(folder, "after")

    run(tmp_path, work)


def test_a_guessed_number_opens_nothing_in_a_volume_that_one_may_not_enter(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid, mode=0o700)
        eve = await grid.client(b"local:eve")
        row = p.LockRow(file.ino, "p", 1, 0, 9, True, 7)
        await refused(eve.acquire(file.ino, 1, "r"), errno.EACCES)
        await refused(eve.getattr(file.ino), errno.EACCES)
        await refused(eve.call("mrc.lock", p.SetLock(eve.who, row, False)), errno.EACCES)
        assert (await eve.getattr(make_ino(file.ino >> 40, 1))).attr.mode & 0o777 == 0o700, "its root is there for all"
        await alice.call("mrc.lock", p.SetLock(alice.who, row, False))

    run(tmp_path, work)


def test_a_lock_wants_a_file_that_one_could_have_open(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        await alice.call("mrc.setattr", p.SetAttr(alice.who, file.ino, time.time_ns(), mode=0o600))
        eve = await grid.client(b"local:eve")
        await refused(eve.call("mrc.lock", p.SetLock(eve.who, p.LockRow(file.ino, "p", 1, 0, 9, True, 7), False)), errno.EACCES)

    run(tmp_path, work)


def test_nobody_waits_for_what_is_not_there_yet(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        bob, folder = await grid.client(), make_ino(file.ino >> 40, 1)
        alice.stubborn = True
        assert (await alice.lookup(folder, "private")).entry.named
        await refused(bob.call("mrc.link", p.Link(bob.who, file.ino + 1, folder, b"early", time.time_ns())), errno.ESTALE)
        await refused(bob.call("mrc.setattr", p.SetAttr(bob.who, file.ino + 1, time.time_ns(), mode=0o600)), errno.ESTALE)
        assert (await alice.create(folder, "next")).entry.level == 2

    run(tmp_path, work)


def test_for_a_change_that_is_refused_nobody_gives_anything_back(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        eve, folder, now = await grid.client(b"local:eve"), make_ino(file.ino >> 40, 1), time.time_ns()
        await alice.call("mrc.release", p.Release(file.ino, 1))
        await refused(eve.unlink(folder, "private"), errno.EACCES)
        await refused(eve.call("mrc.rename", p.Rename(eve.who, folder, b"private", folder, b"mine", 0, now)), errno.EACCES)
        await refused(eve.call("mrc.link", p.Link(eve.who, file.ino, folder, b"mine", now)), errno.EACCES)
        await refused(eve.call("mrc.setattr", p.SetAttr(eve.who, file.ino, now, mode=0o666)), errno.EPERM)
        await refused(eve.call("mrc.setxattr", p.SetXattr(eve.who, file.ino, b"user.x", b"1", 0, now)), errno.EACCES)
        assert not alice.recalls

    run(tmp_path, work)


def test_what_is_no_name_is_told_to_nobody(tmp_path):
    """A name with a slash among those that are called back says where a folder was moved, and `.` that its attributes change."""

    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        other, now = await grid.client(), time.time_ns()
        folder = make_ino(file.ino >> 40, 1)
        await other.call("mrc.getattr", p.GetAttr(other.who, folder))
        for name in (b"/1/x", b".", b""):
            await refused(alice.call("mrc.unlink", p.Unlink(alice.who, folder, name, now)), errno.EINVAL)
            await refused(alice.call("mrc.rename", p.Rename(alice.who, folder, b"private", folder, name, 0, now)), errno.EINVAL)
            await refused(alice.call("mrc.link", p.Link(alice.who, file.ino, folder, name, now)), errno.EINVAL)
            await refused(alice.create(folder, name.decode()), errno.EINVAL)
        assert not other.recalls
        await alice.unlink(folder, "private")
        assert other.recalls, "of what is a name it is told"

    run(tmp_path, work)


def test_who_may_not_enter_a_home_holds_nothing_of_its_root(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid, mode=0o700)
        eve, root = await grid.client(b"local:eve"), make_ino(file.ino >> 40, 1)
        eve.stubborn = True
        assert [(await eve.getattr(root)).level, (await eve.acquire(root, 1, "")).level] == [0, 0]
        await alice.call("mrc.setattr", p.SetAttr(alice.who, root, time.time_ns(), mode=0o750))

    run(tmp_path, work)


def test_only_what_one_opened_can_be_kept_open_and_only_an_osd_of_ones_node_lends_files(tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "FORGOT_S", 0.0)

    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        others = grid.server.core.leasing.table.others
        far = (await alice.create(make_ino(file.ino >> 40, 1), "far", near="n2")).entry.attr.ino
        eve = await grid.client(b"local:eve", held=(p.Held(far, 0, 0, True, 2), p.Held(make_ino(far >> 40, 1), 0, 0, True, 1)))
        assert others(alice.id, far) == []
        await refused(eve.call("mrc.release", p.Release(far, 0, pin=True)), errno.EACCES)
        await eve.acquire(far, 1, "r")
        await refused(eve.call("mrc.release", p.Release(far, 1, through=1)), errno.EACCES)
        await eve.call("mrc.release", p.Release(far, 1, pin=True))
        assert others(alice.id, far) == [1]

    run(tmp_path, work)


def test_a_removed_file_that_is_open_is_not_freed_by_the_word_of_others(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        eve, folder, core = await grid.client(b"local:eve"), make_ino(file.ino >> 40, 1), grid.server.core
        await eve.acquire(file.ino, 1, "r")
        eve.pin.add(file.ino)
        await alice.unlink(folder, "private")
        await alice.call("mrc.release", p.Release(file.ino, 0, void=True))
        await grid.stop()
        await grid.start()
        core = grid.server.core
        other = await grid.client()
        await other.call("mrc.release", p.Release(file.ino, 0, void=True))
        eve = await grid.again(eve, ticket=b"local:eve", held=(p.Held(file.ino, 0, 0, True),))
        assert core.state.find_inode(file.ino) is not None

    run(tmp_path, work)


def test_a_session_that_has_expired_gets_no_locks(tmp_path):
    async def work(grid):
        alice, file, _mallory, _own = await volumes(grid)
        row = p.LockRow(file.ino, "p", 1, 0, 9, True, 7)
        grid.server.core.leasing.table._sessions[alice.id].live = False
        with pytest.raises(RemoteError) as found:
            await alice.call("mrc.lock", p.SetLock(alice.who, row, False))
        assert found.value.code == "fs-session-over"

    run(tmp_path, work)
