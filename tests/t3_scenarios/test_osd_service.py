"""One OSD and its clients over its Unix socket: rights, fences, damage, space, descriptors, deletion, scrubs."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import itertools
import json
import os
import threading
import time

import msgspec
import pytest

from kits.osd import INO, SIGNER, clean, path_of, raw, rights, scrub, with_osds
from xtreemos.errors import RemoteError
from xtreemos.fabric import rpc
from xtreemos.vo.audit.audit_log import verify_file
from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.auth.capability import Signer
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.client.session.connection import is_busy
from xtreemos.xtreemfs.errors import LOST, FsError
from xtreemos.xtreemfs.model import SUM_BYTES, WIDTH_MAX, MrcRecord, make_ino
from xtreemos.xtreemfs.mrc import osd_selection
from xtreemos.xtreemfs.osd import service
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.early_sync import STEP_BYTES
from xtreemos.xtreemfs.osd.maintenance import OsdMaintenance
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.osd.packs import Packs
from xtreemos.xtreemfs.osd.space import Space
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.async_metadata import BATCH_BYTES_MAX, OsdReads
from xtreemos.xtreemfs.protocol.calls import params
from xtreemos.xtreemfs.protocol.messages import FenceRow, OsdFence, OsdMemory, OsdPart, OsdPatch, OsdWrites
from xtreemos.xtreemfs.striping import StripedFile

pytestmark = pytest.mark.needs("uid 0")

DATA = bytes(range(256)) * 512  # 128 KiB


@pytest.fixture
def patient(monkeypatch):
    """OSDs that wait for long until they hear of an MRC; the test brings the news."""
    monkeypatch.setattr(service, "SIGNER_WAIT_S", 60.0)


@pytest.fixture
def hasty(monkeypatch):
    """OSDs that hardly wait for news of an MRC: there will be none."""
    monkeypatch.setattr(service, "SIGNER_WAIT_S", 0.1)


def audit_of(osds, name="n1"):
    path = osds.folder / name / "d0" / "audit.jsonl"
    verify_file(path)
    return [json.loads(line) for line in path.read_text().splitlines()]


def write_of(shown, at=0, data=b"x"):
    return p.OsdWrite(shown, 0, at, data, sums_of(data, at))


@pytest.mark.guard
@pytest.mark.parametrize(
    ("shown", "why"),
    [
        (lambda: rights(signer=Signer(b"x" * 32)), "not signed by the MRC"),
        (lambda: rights(mode="r"), "reading only"),
        (lambda: rights(session_ms=-61_000), "session ended"),
        (lambda: rights(life_s=-61), "expired"),
        (lambda: rights(vo="other"), "of VO other"),
        (lambda: rights(mrc="n9"), "no known MRC"),
        (lambda: p.Rights(rights().capability, rights(client="c2").session), "another client's"),
        (lambda: p.Rights(rights().session, rights().session), "cannot be read"),
        (lambda: p.Rights(b"", b""), "0 bytes"),
    ],
    ids=[
        "forged",
        "wrong-mode",
        "session-over",
        "expired",
        "wrong-vo",
        "unknown-mrc",
        "other-client",
        "token-as-capability",
        "empty",
    ],
)
@pytest.mark.log_warnings("the nodes' clocks agree")
def test_a_write_without_the_right_is_refused_audited_and_leaves_nothing(tmp_path, hasty, shown, why):
    async def use(osds):
        with pytest.raises(RemoteError, match=why) as caught:
            await raw(osds, "osd.write", write_of(shown()))
        assert caught.value.code == {"no known MRC": "signer-unknown", "session ended": "session-ended"}.get(why, "capability-refused")
        assert not path_of(osds).exists()
        (record,) = audit_of(osds)
        assert (record["what"], record["allowed"]) == ("osd.write", False)
        assert why in record["why"]

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("the nodes' clocks agree")
def test_an_osd_says_once_that_its_clock_and_an_mrcs_differ_by_more_than_a_minute(tmp_path, caplog):
    async def use(osds):
        for _again in range(3):
            with pytest.raises(RemoteError, match=r"session ended 9\d s ago"):
                await raw(osds, "osd.write", write_of(rights(session_ms=-90_000)))
        (line,) = [text for text in caplog.messages if "session ended" in text]
        assert "the MRC on n1" in line

    with_osds(tmp_path, use)


def patch_of(shown, *parts):
    return OsdPatch(shown, 0, tuple(OsdPart(at, data, sums_of(data, at)) for at, data in parts))


def test_many_small_writes_in_one_message_are_judged_and_answered_one_by_one(tmp_path):
    async def use(osds):
        await raw(osds, "osd.write", write_of(rights(ino=INO + 1, epoch=5), 0, b"new"))
        good = patch_of(rights(), (0, b"first"), (2 * SUM_BYTES - 3, b"second"), (3, b"over"))
        torn = OsdPatch(rights(ino=INO + 2), 0, (OsdPart(0, b"abd", sums_of(b"abc", 0)),))
        patches = (
            patch_of(rights(ino=INO + 3, mode="r"), (0, b"x")), good, torn, patch_of(rights(ino=INO + 1, epoch=4), (0, b"old")),
            patch_of(rights(ino=INO + 4, quota=2), (0, b"xxx")), patch_of(rights(ino=INO + 5), (0, b"last")),
            OsdPatch(rights(ino=INO + 6), WIDTH_MAX, ()), OsdPatch(rights(ino=INO + 6), 0, (OsdPart(-1, b"", ()),)),
        )  # fmt: skip
        answers = await raw(osds, "osd.writes", OsdWrites(patches))
        assert [one if isinstance(one, int) else one[1] for one in answers] == [
            errno.EACCES, 2 * SUM_BYTES + 3, errno.EBADMSG, errno.ESTALE, errno.EDQUOT, 4, errno.EINVAL, errno.EINVAL,
        ]  # fmt: skip
        data = path_of(osds).read_bytes()
        assert (data[:7], data[-7:]) == (b"firover", b"\0second")
        assert await osds.file().read(0, len(data)) == data, "its sums fit"
        assert await osds.file(ino=INO + 5).read(0, 4) == b"last"
        assert [record["what"] for record in audit_of(osds)] == ["osd.writes"] * 4

    with_osds(tmp_path, use)


def test_many_reads_in_one_message_are_judged_one_by_one_and_bounded_together(tmp_path):
    async def use(osds):
        await raw(osds, "osd.write", write_of(rights(layout=3), 0, b"text"))
        reads = tuple(p.OsdRead(rights(mode="r", layout=layout), 0, 0, length) for layout, length in ((2, 9), (3, 9), (3, -1)))
        stale, (data, sums), negative = await raw(osds, "osd.reads", OsdReads(reads))
        assert (stale, data, tuple(sums), negative) == (errno.ESTALE, b"text", sums_of(b"text", 0), errno.EINVAL)
        with pytest.raises(RemoteError, match="cannot be asked for"):
            await raw(osds, "osd.reads", OsdReads((p.OsdRead(rights(layout=3), 0, 0, BATCH_BYTES_MAX), reads[1])))

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("no descriptor left")
def test_many_small_writes_are_refused_together_if_one_has_to_wait_for_a_descriptor(tmp_path, monkeypatch):
    async def use(osds):
        def add(_packs, _record):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

        await osds.file().write(0, b"there")
        message = OsdWrites((patch_of(rights(), (0, b"first")), patch_of(rights(ino=INO + 1), (0, b"second"))))
        with monkeypatch.context() as patch:
            patch.setattr(Packs, "add", add)
            with pytest.raises(RemoteError) as caught:
                await raw(osds, "osd.writes", message)
        assert is_busy(caught.value)  # so a mount sends it again
        assert [one[1] for one in await raw(osds, "osd.writes", message)] == [5, 6]

    with_osds(tmp_path, use)


@contextlib.contextmanager
def memory(data, *, seals=fcntl.F_SEAL_SHRINK):
    descriptor = os.memfd_create("shown", os.MFD_ALLOW_SEALING)
    try:
        os.write(descriptor, data)
        fcntl.fcntl(descriptor, fcntl.F_ADD_SEALS, seals)
        yield descriptor
    finally:
        os.close(descriptor)


def test_bytes_are_found_where_a_mount_process_shows_them_and_nowhere_else(tmp_path):
    def patch(at, place, data):
        return OsdPatch(rights(), 0, (OsdPart(at, b"", sums_of(data, at), place),))

    async def use(osds):
        good = patch(3, (7, len(DATA)), DATA)
        async with contextlib.AsyncExitStack() as stack:
            ours, other = [await rpc.connect_unix(osds.folder / "n1.sock") for _ in range(2)]
            for peer in (ours, other):
                stack.callback(peer.close)
            with memory(b"unasked" + DATA) as descriptor:
                await ours.call("osd.memory", params(OsdMemory()), fds=[descriptor])
            beyond = [patch(0, place, b"") for place in ((8, len(DATA)), (-1, 3), (1 << 62, 1 << 62), (3, -1))]
            answers = await ours.call("osd.writes", params(OsdWrites((good, *beyond, patch(0, (0, 3), b"abc")))))
            assert answers[0][1] == 3 + len(DATA)
            assert answers[1:] == [errno.EINVAL] * 4 + [errno.EBADMSG]
            assert await other.call("osd.writes", params(OsdWrites((good,)))) == [errno.EINVAL], "shown on another connection"
        assert path_of(osds).read_bytes() == bytes(3) + DATA
        assert await osds.file().read(3, len(DATA)) == DATA, "its sums fit"

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_memory_that_could_be_cut_short_below_the_osd_is_refused(tmp_path):
    async def use(osds):
        peer = await rpc.connect_unix(osds.folder / "n1.sock")
        with memory(DATA, seals=fcntl.F_SEAL_GROW) as open_ended, (tmp_path / "file").open("w") as plain:
            for descriptors in ([open_ended], [plain.fileno()], [], [open_ended, open_ended]):
                with pytest.raises(RemoteError, match="memory"):
                    await peer.call("osd.memory", params(OsdMemory()), fds=descriptors)
        peer.close()

    with_osds(tmp_path, use)


def test_what_is_written_in_bulk_is_brought_to_the_disk_before_anybody_syncs_and_a_failure_is_told_to_who_does(tmp_path, monkeypatch):
    brought = []

    def fdatasync(descriptor, real=os.fdatasync):
        brought.append((os.fstat(descriptor).st_ino, descriptor))
        real(descriptor)

    async def use(osds):
        monkeypatch.setattr(os, "fdatasync", fdatasync)
        file, piece = osds.file(), bytes(1 << 20)
        await file.write(0, b"x")
        for number in range(STEP_BYTES >> 20):
            await raw(osds, "osd.write", write_of(rights(), number << 20, piece))
        await osds.servers["n1"].service.close()
        ((number, early),) = brought
        assert number == path_of(osds).stat().st_ino
        await file.sync()
        synced = [descriptor for ino, descriptor in brought[1:] if ino == number]
        assert synced, "it is synced all the same"
        assert early not in synced, "the kernel tells of a failure once to each opening"

    with_osds(tmp_path, use)


def test_a_write_beyond_the_quota_leaves_no_column(tmp_path):
    async def use(osds):
        with pytest.raises(RemoteError) as caught:
            await raw(osds, "osd.write", write_of(rights(quota=2), 0, b"xxx"))
        assert caught.value.code == "EDQUOT"
        assert not path_of(osds).exists()
        await raw(osds, "osd.write", write_of(rights(), 0, b"abcd"))
        await raw(osds, "osd.write", write_of(rights(quota=2), 0, b"xyz"))  # as long as it was

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_other_words_in_what_is_refused_fill_no_audit(tmp_path):
    async def use(osds):
        for word in ("abc", "def", "ghi", "jkl", "mno"):
            for message in (write_of(rights(vo=word)), p.OsdWrite(rights(), 0, 0, b"", (0,) * ord(word[0]) + (word,))):
                with pytest.raises(RemoteError):
                    await raw(osds, "osd.write", message)
        assert len(audit_of(osds)) == 2

    with_osds(tmp_path, use)


@pytest.mark.guard
@pytest.mark.parametrize("field", ["ino", "epoch", "quota_bytes", "expires_at", "node", "mode"])
def test_a_widened_capability_is_refused_and_audited(tmp_path, field):
    async def use(osds):
        good = rights(mode="r")
        body = msgspec.msgpack.decode(good.capability[64:])
        names = ["vo", "mrc", "client", "node", "ino", "mode", "epoch", "layout_version", "quota_bytes", "expires_at"]
        at = names.index(field)
        body[at] = "w" if field == "mode" else "n2" if field == "node" else body[at] + 1
        widened = p.Rights(good.capability[:64] + msgspec.msgpack.encode(body), good.session)
        with pytest.raises(RemoteError, match="not signed"):
            await raw(osds, "osd.read", p.OsdRead(widened, 0, 0, 10))
        assert len(audit_of(osds)) == 1

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_the_same_refusal_again_and_again_does_not_fill_the_audit(tmp_path):
    async def use(osds):
        for _time in range(50):
            with pytest.raises(RemoteError):
                await raw(osds, "osd.write", write_of(rights(mode="r")))
        assert len(audit_of(osds)) == 1

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_an_older_epoch_may_not_write_but_read_and_an_older_layout_neither(tmp_path):
    async def use(osds):
        await raw(osds, "osd.write", write_of(rights(epoch=5, layout=3), 0, b"new"))
        with pytest.raises(RemoteError) as caught:
            await raw(osds, "osd.write", write_of(rights(epoch=4, layout=3), 0, b"old"))
        assert caught.value.code == "ESTALE"
        assert (await raw(osds, "osd.read", p.OsdRead(rights(epoch=4, layout=3), 0, 0, 9)))[0] == b"new"
        with pytest.raises(RemoteError) as caught:
            await raw(osds, "osd.read", p.OsdRead(rights(epoch=5, layout=2), 0, 0, 9))
        assert caught.value.code == "ESTALE"
        assert [record["what"] for record in audit_of(osds)] == ["osd.write", "osd.read"]

    with_osds(tmp_path, use)


@pytest.mark.integrity
def test_a_fence_stops_the_old_writer_tells_what_is_there_and_outlives_the_process(tmp_path):
    async def fence(osds, epoch, *columns):
        return [tuple(found[1:3]) for found in await raw(osds, "osd.fence", OsdFence(INO, epoch, columns))]

    async def use(osds):
        file = osds.file(epoch=3)
        await file.write(0, b"12345")
        assert await fence(osds, 4, 0, 1) == [(5, 8), (0, 0)]
        assert await fence(osds, 2, 0) == [(5, 8)]
        for _start in range(2):
            with pytest.raises(FsError) as caught:
                await file.write(0, b"late")
            assert caught.value.errno == errno.ESTALE
            await osds.end("n1")
            await osds.begin("n1")
        await osds.file(epoch=4).write(0, b"next")
        assert await file.read(0, 5) == b"next5"

    with_osds(tmp_path, use)


def test_many_files_are_fenced_by_one_call_and_one_commit(tmp_path):
    async def use(osds):
        files = [osds.file(ino=INO + number, epoch=3) for number in range(50)]
        for number, file in enumerate(files):
            await file.write(0, bytes(number + 1))
        commits = osds.servers["n1"].store._commits.values()
        before = sum(one.count for one in commits)
        more = tuple(FenceRow(INO + number, 4 + number, 0) for number in range(1, 50))
        found = await raw(osds, "osd.fence", OsdFence(INO, 4, (0,), more=more))
        assert [row[1] for row in found] == list(range(1, 51))
        assert sum(one.count for one in commits) <= before + 2
        for file in files:
            with pytest.raises(FsError) as caught:
                await file.write(0, b"late")
            assert caught.value.errno == errno.ESTALE

    with_osds(tmp_path, use)


@pytest.mark.guard
@pytest.mark.parametrize(
    ("method", "message"), [("osd.fence", OsdFence(INO, 9, (0,))), ("osd.delete", p.OsdDelete((INO,)))], ids=["fence", "delete"]
)
def test_only_an_mrc_may_fence_and_delete(tmp_path, hasty, method, message):
    async def use(osds):
        await osds.file().write(0, b"kept")
        (osds.folder / "dir" / "mrc.n1.json").unlink()
        osds.servers["n1"].service._directory.look()
        with pytest.raises(RemoteError) as caught:
            await raw(osds, method, message)
        assert caught.value.code == "signer-unknown"
        assert path_of(osds).exists()
        assert audit_of(osds)[0]["what"] == method

    with_osds(tmp_path, use)


def test_a_file_is_deleted_up_to_the_width_that_was_told(tmp_path):
    async def use(osds):
        file = osds.file("n1", "n1", "n1")
        await file.write(0, bytes(3 * file.layout.object_bytes))
        assert path_of(osds, column=2).exists()
        for width in (0, WIDTH_MAX + 1):
            with pytest.raises(RemoteError):
                await raw(osds, "osd.delete", p.OsdDelete((INO,), width))
        assert path_of(osds).exists()
        strange = path_of(osds, column=5)
        strange.parent.mkdir(exist_ok=True)
        strange.touch()
        for width, left in ((3, [strange]), (WIDTH_MAX, [])):
            await raw(osds, "osd.delete", p.OsdDelete((INO,), width))
            assert [name for name in osds.folder.rglob("*") if f"{INO:016x}" in name.name] == left

    with_osds(tmp_path, use)


def test_columns_that_a_files_layout_does_not_have_go_with_the_file(tmp_path):
    async def use(osds):
        for column in (0, 5, WIDTH_MAX - 1):
            await raw(osds, "osd.write", p.OsdWrite(rights(), column, 0, b"x", sums_of(b"x", 0)))
        await raw(osds, "osd.delete", p.OsdDelete((INO,), 1))
        assert not [name for name in osds.folder.rglob("*") if f"{INO:016x}" in name.name]

    with_osds(tmp_path, use)


def test_deleting_frees_the_space_at_once_for_good_and_twice_is_no_error(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        await file.sync()
        await raw(osds, "osd.fence", OsdFence(INO, 2, (0,)))
        for _time in range(2):
            await raw(osds, "osd.delete", p.OsdDelete((INO,)))
            assert not path_of(osds).exists()
            held = [
                os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if os.path.islink(f"/proc/self/fd/{fd}")
            ]
            assert not [name for name in held if f"{INO:016x}" in name]
        with pytest.raises(FsError) as caught:  # a late writer must not bring it back
            await osds.file(epoch=9).write(0, b"x")
        assert caught.value.errno == errno.ESTALE
        await osds.end("n1")
        await osds.begin("n1")
        with pytest.raises(FsError):
            await osds.file(epoch=9).write(0, b"x")
        assert not path_of(osds).exists()

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("is damaged")
def test_a_damaged_column_is_one_line_of_the_log_however_many_blocks_and_reads_find_it(tmp_path, caplog):
    def said():
        return [record.getMessage() for record in caplog.records if "is damaged" in record.getMessage()]

    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        await file.sync()
        await clean(osds)
        count = len(DATA) // SUM_BYTES
        path_of(osds).write_bytes(bytes(byte ^ 1 for byte in path_of(osds).read_bytes()))
        for at in (0, 2 * SUM_BYTES):
            with pytest.raises(FsError):
                await file.read(at, 2 * SUM_BYTES)
        assert said() == [f"column 0 of file {INO:x} is damaged: 2 blocks or more"]
        for _again in range(2):
            assert [row[4] for row in (await scrub(osds))["damaged"]] == [count]
        assert said()[1:] == [f"column 0 of file {INO:x} is damaged: {count} blocks in all"]

    with_osds(tmp_path, use)


@pytest.mark.integrity
@pytest.mark.log_warnings("is damaged")
def test_a_damaged_block_is_eio_counted_listed_and_found_by_a_scrub_and_a_rewrite_heals_it(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        await file.sync()
        await clean(osds)
        with path_of(osds).open("r+b") as column:
            column.seek(2 * SUM_BYTES + 9)
            column.write(b"!")
        with pytest.raises(FsError, match="block 2 of column 0") as caught:
            await file.read(0, len(DATA))
        assert caught.value.errno == errno.EIO
        assert "n1" in str(caught.value)
        assert await file.read(0, 2 * SUM_BYTES) == DATA[: 2 * SUM_BYTES]
        status = await raw(osds, "osd.status", p.OsdStatus())
        assert [row[:4] for row in status["damaged"]] == [[INO, 0, 2, "damaged"]]
        await until_told(osds, 1)
        with pytest.raises(FsError):  # into a part of it: would give damage a fresh sum
            await file.write(2 * SUM_BYTES + 100, b"abc")
        assert await scrub(osds) == {"files": 1, "damaged": [[INO, 0, 2, "damaged", 1]]}
        await file.write(2 * SUM_BYTES, DATA[2 * SUM_BYTES : 3 * SUM_BYTES])
        assert await file.read(0, len(DATA)) == DATA
        await clean(osds)
        assert await scrub(osds) == {"files": 1}
        assert (await raw(osds, "osd.status", p.OsdStatus()))["damaged"] == []
        await until_told(osds, 0)

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("is damaged")
def test_damage_of_a_deleted_file_is_told_no_more_after_a_new_start_either(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        await file.sync()
        await clean(osds)
        path_of(osds).write_bytes(bytes(len(DATA)))
        with pytest.raises(FsError, match="is damaged"):
            await file.read(0, 9)
        await raw(osds, "osd.delete", p.OsdDelete((INO,)))
        for _start in range(2):
            assert osds.servers["n1"].record().damaged_blocks == 0
            await osds.end("n1")
            await osds.begin("n1")

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("this object server is (away|online)")
def test_an_osd_that_its_owner_ends_says_so_first_and_stays_known_until_it_is_back(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        peer = await rpc.connect_unix(osds.folder / "n1.sock")
        await peer.call("osd.withdraw", timeout_s=10)
        peer.close()
        osds.directory.look()
        record = osds.directory.state.osds["n1"]
        assert record.state_at(time.time()) == record.state_at(time.time() + 1e6) == "away"
        assert not osd_selection.usable(record)
        assert await file.read(0, len(DATA)) == DATA, "what is here is served to the end"
        await osds.end("n1")
        osds.directory.look()
        assert osds.directory.state.osds["n1"] == record
        await osds.begin("n1")
        assert osds.directory.state.osds["n1"].state == "online"

    with_osds(tmp_path, use)


async def until_told(osds, blocks):
    """Wait until the directory says that so many blocks are damaged."""
    while osds.directory.state.osds["n1"].damaged_blocks != blocks:
        await asyncio.sleep(0.05)
        osds.directory.look()


@pytest.mark.integrity
@pytest.mark.log_warnings("is gone from its disk|has .* bytes, not|is damaged")
@pytest.mark.parametrize("how", ["removed", "shorter", "longer"])
def test_a_clean_column_that_is_gone_or_has_another_length_is_no_hole_but_an_error(tmp_path, how):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        await file.sync()
        await clean(osds)
        await osds.end("n1")
        path = path_of(osds)
        if how == "removed":
            path.unlink()
        else:
            os.truncate(path, len(DATA) + (5 if how == "longer" else -5))
        await osds.begin("n1")
        with pytest.raises(FsError) as caught:
            await file.read(0, 10)
        assert caught.value.errno == errno.EIO

    with_osds(tmp_path, use)


@pytest.mark.log_warnings("this object server is (full|online)")
def test_the_owners_limit_refuses_new_bytes_cleanly_and_deleting_makes_room(tmp_path):
    async def use(osds):
        file, other = osds.file(), osds.file(ino=INO + 1)
        await file.write(0, DATA)
        with pytest.raises(FsError) as caught:
            await other.write(0, 40 * DATA)
        assert caught.value.errno == errno.ENOSPC
        assert osds.servers["n1"].record().state == "full"
        await file.write(0, DATA)  # bytes that are there already need no room
        assert await file.read(0, len(DATA)) == DATA
        await raw(osds, "osd.delete", p.OsdDelete((INO + 1,)))
        await osds.file(ino=INO + 2).write(0, DATA)
        assert osds.servers["n1"].record().state == "online"

    with_osds(tmp_path, use, limit_bytes=3 << 20)


@pytest.mark.log_warnings("this object server is (full|online)")
def test_an_osd_that_starts_knows_at_once_what_its_files_take(tmp_path, monkeypatch):
    async def use(osds):
        with contextlib.suppress(FsError):
            for number in range(40):
                await osds.file().write(number * len(DATA), DATA)
        await osds.end("n1")
        monkeypatch.setattr(OsdMaintenance, "_count", lambda *_part: asyncio.Event().wait())  # it takes long
        await osds.begin("n1", limit_bytes=3 << 20)
        assert osds.servers["n1"].record().state == "full"
        with pytest.raises(FsError, match="all the space"):
            await osds.file(ino=INO + 1).write(0, DATA)

    with_osds(tmp_path, use, limit_bytes=3 << 20)


@pytest.mark.log_warnings("this object server is (full|online)")
def test_a_full_osd_takes_what_it_has_room_for_already_in_a_file_with_holes_and_where_it_was_set_aside(tmp_path):
    async def use(osds):
        sparse, aside = osds.file(), osds.file(ino=INO + 1)
        await sparse.truncate(1 << 30)
        await sparse.write(1 << 20, DATA)
        await aside.allocate(0, 1 << 20, "k")
        assert await aside.stat() == (0, 2048)
        with contextlib.suppress(FsError):
            for number in range(99):
                await osds.file(ino=INO + 2).write(number * len(DATA), DATA)
        await sparse.write(1 << 20, DATA[::-1])
        await aside.write(0, DATA)
        with pytest.raises(FsError, match="all the space"):
            await sparse.write(9 << 20, DATA)
        assert await sparse.read(1 << 20, len(DATA)) == DATA[::-1]

    with_osds(tmp_path, use, limit_bytes=3 << 20)


@pytest.mark.log_warnings("this object server is (locked|online)")
def test_an_administrator_locks_a_disk_and_reads_go_on(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, b"here")
        (osds.folder / "n1" / "d0" / "locked").touch()
        await osds.servers["n1"]._beat()
        osds.directory.look()
        assert osds.directory.state.osds["n1"].state == "locked"
        with pytest.raises(FsError, match="locked"):
            await file.write(0, DATA)
        assert await file.read(0, 4) == b"here"

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_the_quota_in_a_capability_is_kept(tmp_path):
    async def use(osds):
        file = osds.file(quota=1000)
        await file.write(0, bytes(1000))
        for work in (file.write(999, b"ab"), file.truncate(1001), file.allocate(0, 1001, "a"), file.allocate(0, 1001, "k")):
            with pytest.raises(FsError) as caught:
                await work
            assert caught.value.errno == errno.EDQUOT
        await file.write(500, b"inside")

    with_osds(tmp_path, use)


@pytest.mark.integrity
def test_bytes_that_were_changed_on_their_way_are_refused(tmp_path):
    async def use(osds):
        message = p.OsdWrite(rights(), 0, 0, b"abd", sums_of(b"abc", 0))
        with pytest.raises(RemoteError) as caught:
            await raw(osds, "osd.write", message)
        assert caught.value.code == "EBADMSG"

    with_osds(tmp_path, use)


@pytest.mark.guard
@pytest.mark.parametrize(
    "message",
    [
        lambda r: ("osd.read", p.OsdStatus()),
        lambda r: ("osd.write", p.OsdWrite(r, 64, 0, b"a", sums_of(b"a", 0))),
        lambda r: ("osd.seek", p.OsdSeek(r, 0, -1, 3)),
        lambda r: ("osd.columns", p.OsdColumns(tuple(range(20_000)))),
        lambda r: ("osd.read", p.OsdRead(r, 0, -1, 5)),
        lambda r: ("osd.read", p.OsdRead(r, 0, 0, 5 << 20)),
        lambda r: ("osd.read", p.OsdRead(r, 64, 0, 5)),
        lambda r: ("osd.write", p.OsdWrite(r, 0, -1, b"a", sums_of(b"a", 0))),
        lambda r: ("osd.truncate", p.OsdTruncate(r, 0, -1)),
        lambda r: ("osd.truncate", p.OsdTruncate(r, 0, 1 << 63)),
        lambda r: ("osd.allocate", p.OsdAllocate(r, 0, 1 << 62, 1 << 62, "a")),
        lambda r: ("osd.fence", OsdFence(INO, 1, (99,))),
        lambda r: ("osd.delete", p.OsdDelete(tuple(range(20_000)))),
    ],
)
def test_what_no_honest_client_asks_is_refused_and_audited_and_nothing_breaks(tmp_path, message):
    async def use(osds):
        method, body = message(rights())
        with pytest.raises(RemoteError) as caught:
            await raw(osds, method, body)
        assert caught.value.code == "EINVAL"
        (record,) = audit_of(osds)
        assert (record["what"], record["allowed"], record["why"]) == (method, False, caught.value.message)
        await osds.file().write(0, b"still here")

    with_osds(tmp_path, use)


@pytest.mark.integrity
def test_a_descriptor_gives_the_file_itself_and_after_the_sync_its_sums_are_right(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, b"hello world")
        await clean(osds)
        fd = await file.descriptor(write=False)
        assert os.pread(fd, 20, 0) == b"hello world"
        with pytest.raises(OSError, match="Bad file"):
            os.pwrite(fd, b"x", 0)
        os.close(fd)
        fd = await file.descriptor(write=True)
        os.pwrite(fd, DATA, 5)
        assert await file.read(0, 8) == b"hello" + DATA[:3]  # others see it, sums or not
        await file.sync()
        assert len(osds.servers["n1"].store.shelves[0].ledger) == 1  # still lent: not clean
        os.pwrite(fd, b"LAST", 0)  # after a sync, behind the OSD's back
        assert await file.read(0, 4) == b"LAST"
        os.close(fd)
        await file.sync()
        assert await file.stat() == (len(DATA) + 5, file.blocks[0])
        await clean(osds)
        assert "damaged" not in await scrub(osds)
        await osds.end("n1")
        await osds.begin("n1")
        assert await file.read(0, len(DATA) + 5) == b"LASTo" + DATA

    with_osds(tmp_path, use)


@pytest.mark.integrity
def test_a_descriptor_that_is_given_while_the_sums_of_the_last_one_are_made_is_no_less_heeded(tmp_path, monkeypatch):
    async def use(osds):
        file, whole = osds.file(), 64 * DATA
        fd = await file.descriptor(write=True)
        os.pwrite(fd, whole, 0)
        os.close(fd)
        begun, go_on, recover = threading.Event(), threading.Event(), DiskStore.recover
        monkeypatch.setattr(DiskStore, "recover", lambda *args: (begun.set(), go_on.wait(20), recover(*args))[2])
        syncing = asyncio.create_task(file.sync())
        await asyncio.to_thread(begun.wait, 20)
        giving = asyncio.create_task(file.descriptor(write=True))
        while osds.servers["n1"].store.entry(Key(INO, 0))._entry.users < 2:
            await asyncio.sleep(0.001)
        go_on.set()
        fd = await giving
        await syncing
        os.pwrite(fd, b"first", 0)  # where its sums had been made
        os.close(fd)
        await file.sync()
        await clean(osds)
        assert await scrub(osds) == {"files": 1}
        assert await file.read(0, 9) == b"first" + DATA[5:9]

    with_osds(tmp_path, use)


@pytest.mark.integrity
def test_a_descriptor_that_outlives_the_osds_process_makes_no_damage(tmp_path):
    async def use(osds):
        file = osds.file()
        await file.write(0, DATA)
        fd = await file.descriptor(write=True)
        await osds.end("n1")
        os.pwrite(fd, b"while it was away", 0)
        await osds.begin("n1")
        await asyncio.sleep(0.3)  # its recovery finds the descriptor out
        os.pwrite(fd, b"afterwards", SUM_BYTES)
        assert await file.read(0, 17) == b"while it was away"
        assert await file.read(SUM_BYTES, 10) == b"afterwards"
        os.close(fd)
        await file.sync()
        await clean(osds)
        assert await scrub(osds) == {"files": 1}
        assert (await raw(osds, "osd.status", p.OsdStatus()))["damaged"] == []

    with_osds(tmp_path, use)


@pytest.mark.guard
def test_a_reader_gets_no_descriptor_for_writing(tmp_path):
    async def use(osds):
        with pytest.raises(FsError) as caught:
            await osds.file(mode="r").descriptor(write=True)
        assert caught.value.errno == errno.EACCES
        assert len(audit_of(osds)) == 1

    with_osds(tmp_path, use)


def test_more_files_than_may_be_open_are_served_and_keep_their_sums(tmp_path, monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.osd.store.OPEN_MAX", 4)

    async def use(osds):
        files = [osds.file(ino=make_ino(2, number)) for number in range(1, 40)]
        await asyncio.gather(*(file.write(number, DATA[:5000]) for number, file in enumerate(files)))
        assert osds.servers["n1"].store.open_count <= 4
        for number, file in enumerate(files):
            assert await file.read(number, 5000) == DATA[:5000]
        await clean(osds)
        assert await scrub(osds) == {"files": 39}

    with_osds(tmp_path, use)


@pytest.mark.integrity
@pytest.mark.log_warnings("a disk of this OSD is missing|d1 cannot be used|is failing")
@pytest.mark.parametrize("dead", [False, True])
def test_without_one_of_its_disks_an_osd_serves_what_is_on_the_other_and_takes_no_hole_for_it(tmp_path, monkeypatch, dead):
    turns = itertools.count()
    monkeypatch.setattr(Space, "choose", lambda _space, shelves: shelves[next(turns) % len(shelves)])
    inos = [make_ino(2, number) for number in range(1, 30)]
    place, aside = tmp_path / "n1" / "d1", tmp_path / "unmounted"

    async def readable(osds):
        found = await asyncio.gather(*(osds.file(ino=ino).read(0, 9) for ino in inos), return_exceptions=True)
        assert all(one.errno == errno.EIO if isinstance(one, FsError) else one == DATA[:9] for one in found)
        return [ino for ino, one in zip(inos, found, strict=True) if not isinstance(one, FsError)]

    async def use(osds):
        for ino in inos:
            await osds.file(ino=ino).write(0, DATA)
        await osds.end("n1")
        place.rename(aside)
        if dead:
            place.touch()  # a folder that cannot be opened
        await osds.begin("n1", disks=2)
        there = await readable(osds)
        assert 0 < len(there) < len(inos)
        assert osds.directory.state.osds["n1"].state == "failing"
        with pytest.raises(FsError, match="missing"):
            await osds.file(ino=make_ino(2, 99)).write(0, DATA)
        away = next(ino for ino in inos if ino not in there)
        await raw(osds, "osd.delete", p.OsdDelete((away,)))
        if dead:
            place.unlink()
        else:
            place.rmdir()  # nothing was put there
        aside.rename(place)
        await osds.end("n1")
        await osds.begin("n1", disks=2)
        assert osds.directory.state.osds["n1"].state == "online"
        inos.remove(away)
        assert await readable(osds) == inos
        while any((place / "columns").glob(f"*/{away:016x}.*")):
            await asyncio.sleep(0.01)

    with_osds(tmp_path, use, disks=2)


@pytest.mark.log_warnings("its osd-disk.json is damaged|a disk of this OSD is missing")
def test_a_disk_whose_name_is_damaged_counts_as_missing_and_the_others_are_served(tmp_path):
    async def use(osds):
        await osds.end("n1")
        os.truncate(tmp_path / "n1" / "d1" / "osd-disk.json", 0)
        await osds.begin("n1", disks=2)
        assert osds.directory.state.osds["n1"].state == "failing"

    with_osds(tmp_path, use, disks=2)


@pytest.mark.log_warnings("are given up")
def test_an_osd_goes_on_without_a_disk_that_its_owner_has_given_up_and_has_it_back_if_it_comes_again(tmp_path, monkeypatch):
    turns = itertools.count()
    monkeypatch.setattr(Space, "choose", lambda _space, shelves: shelves[next(turns) % len(shelves)])
    inos, made_s = [make_ino(2, number) for number in range(1, 9)], int(time.time()) - SKEW_S - 1

    def file(osds, ino):
        return osds.file(ino=ino, since=(made_s,))

    async def read(osds):
        return [await file(osds, ino).read(0, 9) if ino not in lost else None for ino in inos]

    async def use(osds):
        for ino in inos:
            await osds.file(ino=ino).write(0, DATA)
        await osds.end("n1")
        ended_s = int(time.time())
        while int(time.time()) == ended_s:  # the store that begins anew is a younger one
            await asyncio.sleep(0.01)
        await osds.begin("n1", disks=1)
        assert osds.directory.state.osds["n1"].state == "online"
        for ino in inos:
            try:
                await file(osds, ino).read(0, 9)
            except FsError as error:
                assert error.errno == LOST  # noqa: PT017  # of some
                lost.append(ino)
        assert 0 < len(lost) < len(inos)
        anew = lost.pop()
        await file(osds, anew).truncate(0)
        await file(osds, anew).write(0, b"anew")
        assert await read(osds) == [None if ino in lost else b"anew".ljust(9, b"\0") if ino == anew else DATA[:9] for ino in inos]
        await osds.end("n1")
        await osds.begin("n1", disks=2)
        lost.clear()
        assert await read(osds) == [b"anew".ljust(9, b"\0") if ino == anew else DATA[:9] for ino in inos]
        assert await scrub(osds) == {"files": len(inos)}

    lost = []
    with_osds(tmp_path, use, disks=2)


def test_another_osds_folder_and_one_in_use_are_refused(tmp_path):
    from xtreemos.xtreemfs.osd.disks import DiskRefused, Disks

    first = Disks([tmp_path / "d"], vo="demo", node="n1")
    with pytest.raises(DiskRefused, match="another OSD runs"):
        Disks([tmp_path / "d"], vo="demo", node="n1")
    first.close()
    with pytest.raises(DiskRefused, match="belongs to"):
        Disks([tmp_path / "d"], vo="demo", node="n2")


@pytest.mark.parametrize(("owner", "step"), [(StripedFile, "put"), (Column, "write")], ids=["client-sends", "osd-writes"])
def test_a_cancelled_write_is_done_or_not_and_the_next_goes_on(tmp_path, monkeypatch, owner, step):
    """The write has four requests. One of them cancels it before that request is answered, so the write cannot finish first."""
    original = getattr(owner, step)

    def cancelling(task, request):
        calls = itertools.count(1)

        def cancel_and_continue(*args):
            if next(calls) == request:
                task.get_loop().call_soon_threadsafe(task.cancel)  # the OSD may write in a thread
            return original(*args)

        return cancel_and_continue

    async def use(osds):
        file = osds.file()
        big = os.urandom(4 << 20)
        for request in (1, 2, 3, 4):
            task = asyncio.create_task(file.write(0, big))
            monkeypatch.setattr(owner, step, cancelling(task, request))
            with pytest.raises(asyncio.CancelledError):
                await task
        await file.write(0, big)
        assert bytes(await file.read(0, len(big))) == big

    with_osds(tmp_path, use)


def test_the_record_in_the_directory_says_what_is_left(tmp_path):
    async def use(osds):
        record = osds.directory.state.osds["n1"]
        assert record.state == "online"
        assert 0 < record.free_bytes <= record.total_bytes
        assert abs(time.time() - record.beat_at) < 20
        assert record.socket == str(tmp_path / "n1.sock")
        assert SIGNER.public in osds.directory.state.mrcs["n1"].keys

    with_osds(tmp_path, use)


@pytest.mark.parametrize("method", ["osd.fence", "osd.delete"])
def test_an_mrc_that_has_just_come_up_waits_until_the_osd_hears_of_it(tmp_path, patient, method):
    async def use(osds):
        await osds.file().write(0, b"x")
        record = osds.directory.state.mrcs["n1"]
        (osds.folder / "dir" / "mrc.n1.json").unlink()
        osds.servers["n1"].service._directory.look()
        asking = asyncio.create_task(raw(osds, method, OsdFence(INO, 9, (0,)) if method == "osd.fence" else p.OsdDelete((INO,))))
        await asyncio.wait({asking}, timeout=0.3)
        assert not asking.done()
        await osds.directory.put(record)
        await asking
        assert path_of(osds).exists() == (method == "osd.fence")

    with_osds(tmp_path, use)


def test_a_client_of_an_mrc_that_has_just_come_up_waits_until_the_osd_hears_of_it(tmp_path, patient):
    async def use(osds):
        writing = asyncio.create_task(raw(osds, "osd.write", write_of(rights(mrc="n9"))))
        await asyncio.wait({writing}, timeout=0.3)
        assert not writing.done()
        await osds.directory.put(MrcRecord(node="n9", address="", keys=(SIGNER.public,)))
        await writing
        assert path_of(osds).read_bytes() == b"x"
        assert not (osds.folder / "n1/d0/audit.jsonl").exists() or audit_of(osds) == []

    with_osds(tmp_path, use)


def test_a_new_store_that_no_metadata_server_has_heard_of_refuses_a_new_file_only_once(tmp_path):
    """The directory is down, and the metadata server's clock is behind."""

    def file(osds, since):
        return osds.file(since=(since,))

    def since_of_empty_column():
        return int(time.time()) - 3 * SKEW_S - 1

    async def use(osds):
        first = since_of_empty_column()
        osds.servers["n1"].service._since = first + SKEW_S + 2
        with pytest.raises(FsError) as refused:
            await file(osds, first).write(0, DATA)
        assert refused.value.errno == LOST
        await file(osds, since_of_empty_column()).write(0, DATA)

    with_osds(tmp_path, use)
