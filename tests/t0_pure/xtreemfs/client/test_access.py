"""The door of a mount: programs that carry the number of a group which their user has left are refused what is the group's."""

import asyncio
import errno
import os
from types import SimpleNamespace
from typing import ClassVar

import pytest

from xtreemos.xtreemfs.client import access as gates
from xtreemos.xtreemfs.client.access import NodeGuard
from xtreemos.xtreemfs.client.cache.inodes import Inodes, Opened
from xtreemos.xtreemfs.client.identity import ABSENT, Principals
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.fuse import acl
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.replies import ROUTES
from xtreemos.xtreemfs.model import FIRST_PRINCIPAL, NOBODY, VO_ROOT_INO, Principal, Share, VolumeRecord, make_ino

ALICE, BOB, CAROL, DAVE = 7001, 7002, 7010, 7011  # carol and dave are members of another VO; dave is not logged in
STUDENTS = os.getgid()  # what this program carries
ENDED = 2**22 + 1  # a process that carries nothing
STAFF, EVERYBODY = STUDENTS + 1, STUDENTS + 2
NUMBERS = {("u", "alice"): ALICE, ("u", "bob"): BOB, ("g", "students"): STUDENTS, ("g", "staff"): STAFF, ("g", "everybody"): EVERYBODY}
ROOT, OURS, THEIRS, NAMED, OWN, STRANGE = (make_ino(1, number) for number in range(1, 7))


class People:
    """What the node knows of people, and nobody's ticket is withdrawn."""

    plain = False
    changes = 0

    def local_id(self, kind, name):
        return NUMBERS.get((kind, name), NOBODY)

    last_id = local_id

    def take_remapped(self):
        return set()

    def name_of(self, kind, number):
        return next((name for (one, name), local in NUMBERS.items() if (one, local) == (kind, number)), None)

    tickets: ClassVar = {CAROL: ["a ticket"]}

    def guest_of(self, uid):
        return "phys" if uid in {CAROL, DAVE} else ""

    def guest_tickets(self, uid):
        return self.tickets.get(uid, [])

    withdrawn: ClassVar = []

    def withdraw(self, _revoked):
        return self.withdrawn

    def look(self):
        pass


class Scene:
    """A gate before operations that let everything through; principals are local numbers here."""

    def __init__(self):
        rows = [
            (ROOT, ALICE, EVERYBODY, ()),
            (OURS, ALICE, STUDENTS, ()),
            (THEIRS, ALICE, STAFF, ()),
            (NAMED, ALICE, STAFF, (STUDENTS,)),
            (OWN, BOB, STUDENTS, ()),
            (STRANGE, ABSENT[0], STAFF, ()),
        ]
        self.inodes = {ino: inode(ino, uid, gid, named) for ino, uid, gid, named in rows}
        self.relearned = self.emptied = 0
        principals = SimpleNamespace(local=lambda _kind, number: number, relearn=self._relearn)
        volume = VolumeRecord(name="v", id=1, mrc="n1", owner="alice")
        self.directory = SimpleNamespace(state=State(volumes={"v": volume}), on_change=self._on_change)
        self.sessions = {"n1": SimpleNamespace(principals=principals, actors=SimpleNamespace(forget=lambda _uid=None: None))}
        self.recall = SimpleNamespace(empty_kernel=self._empty)
        self.people = People()
        self.forgotten = set()
        self.ops = SimpleNamespace(**{name: lambda _request: "done" for name, _encode in ROUTES.values()})
        self.ops.handles = SimpleNamespace(files={}, let_count=lambda _fh, _handle, counts: None)
        self.ops.locks = SimpleNamespace(lose_locks=_nothing)
        known = _Inodes(self.inodes)
        client = SimpleNamespace(
            directory=self.directory,
            sessions=self.sessions,
            recall=self.recall,
            inodes=known,
            ino_of=lambda node: node,
            start=asyncio.run,
        )
        self.gate = NodeGuard(client, self.people, self.ops)

    def _relearn(self):
        self.relearned += 1

    def _on_change(self, call):
        self.tell = call

    async def _empty(self, wanted):
        self.forgotten = {ino for ino, one in self.inodes.items() if wanted(one)}

    def groups(self, **groups):
        self.directory.state = State(
            volumes=self.directory.state.volumes,
            members=dict.fromkeys(("alice", "bob"), ("member",)),
            groups={"alice": (), "bob": (), **groups},
        )
        self.tell(self.directory.state)

    def refused(self, uid, pid=None):
        found = set()
        for ino in self.inodes:
            try:
                self.ops.open(SimpleNamespace(uid=uid, pid=os.getpid() if pid is None else pid, nodeid=ino))
            except FuseError:
                found.add(ino)
        return found


async def _nothing(_fh, _handle):
    pass


class _Inodes(dict):
    path_to = Inodes.path_to

    def __iter__(self):
        return iter(list(self.values()))


class _Inode(SimpleNamespace):
    __hash__ = object.__hash__


def inode(ino, uid, gid, named):
    rows = [(acl.USER_OBJ, 6, acl.NO_ID), (acl.GROUP_OBJ, 4, acl.NO_ID), (acl.MASK, 4, acl.NO_ID), (acl.OTHER, 0, acl.NO_ID)]
    lists = {acl.ACCESS: acl.encode(acl.make([*rows, *((acl.GROUP, 4, one) for one in named)]))} if named else {}
    attr = SimpleNamespace(uid=uid, gid=gid, nlink=1, is_dir=False, version=1)
    return _Inode(ino=ino, attr=attr, xattrs=lists, opened=Opened(), kernel=SimpleNamespace(known_as=(ROOT, b"name") if ino != ROOT else None))


@pytest.fixture
def scene(monkeypatch):
    monkeypatch.setattr(gates, "_carried_by_all", set)
    return Scene()


def test_members_pass_and_who_has_left_is_refused_what_is_the_groups_and_not_their_own(scene):
    scene.groups(alice=("students",), bob=("students",))
    assert scene.refused(BOB) == set()
    scene.groups(alice=("students",))
    assert scene.refused(BOB) == {OURS, NAMED}
    assert scene.forgotten == {OURS, NAMED, OWN}, "the kernel asks again"
    assert scene.refused(ALICE) == set()


def test_a_program_that_does_not_carry_the_number_passes_and_one_that_is_not_to_be_seen_does_not(scene):
    scene.groups(bob=("staff",))
    scene.groups(bob=())
    assert scene.refused(BOB) == set(), "it is in other groups"
    assert scene.refused(BOB, pid=0) == {THEIRS, NAMED, STRANGE}
    assert scene.refused(BOB, pid=ENDED) == set()


def test_programs_are_not_looked_at_for_what_their_user_needs_no_group_for(scene, monkeypatch):
    monkeypatch.setattr(gates, "_credentials", None)
    scene.groups(bob=("students",))
    scene.groups()
    scene.ops.open(SimpleNamespace(uid=BOB, pid=os.getpid(), nodeid=OWN))


def test_who_is_in_the_group_again_passes(scene):
    for groups in (("students",), (), ("students",)):
        scene.groups(bob=groups)
    assert scene.refused(BOB) == set()


def test_what_is_in_a_folder_of_the_group_is_refused_whatever_group_it_has_itself(scene):
    scene.inodes[STRANGE].kernel.known_as, scene.inodes[THEIRS].kernel.known_as = (THEIRS, b"file"), (NAMED, b"folder")
    scene.groups(bob=("students",))
    scene.groups()
    assert scene.refused(BOB) == {OURS, NAMED, THEIRS, STRANGE}
    scene.inodes[STRANGE].attr.uid = BOB
    assert scene.refused(BOB) == {OURS, NAMED, THEIRS}


def test_what_may_be_in_a_folder_of_the_group_is_refused_to_programs_that_carry_it_and_to_no_others(scene):
    scene.inodes[THEIRS].kernel.known_as = None  # a working folder from before the mount process was started
    scene.inodes[STRANGE].attr.nlink = 2
    scene.groups(bob=("students",))
    assert scene.refused(BOB) == set()
    scene.groups()
    assert scene.refused(BOB) == {OURS, NAMED, THEIRS, STRANGE}
    assert scene.refused(BOB, pid=ENDED) == set()
    scene.inodes[THEIRS].attr.version = -1  # nothing is known of it: the MRC is asked
    assert THEIRS not in scene.refused(BOB)


@pytest.mark.parametrize(
    ("name", "request_of"),
    [
        ("link", lambda at, ino: m.Link(*at, ino, b"name")),
        ("rename", lambda at, ino: m.Rename(*at, ino, 0, b"old", b"new")),
        ("copy_file_range", lambda at, ino: m.CopyFileRange(*at, 1, 0, ino, 2, 0, 10, 0)),
    ],
)
def test_who_has_left_is_refused_what_is_the_groups_also_as_the_target(scene, name, request_of):
    scene.groups(bob=("students",))
    scene.groups()
    targets = (THEIRS, OURS)
    assert [errno_of(getattr(scene.ops, name), request_of(_at(OWN, BOB), ino)) for ino in targets] == [0, errno.EACCES]


def test_what_is_open_is_refused_to_programs_that_carry_the_group_and_to_no_others(scene):
    scene.ops.handles.files = {1: SimpleNamespace(uid=BOB, inode=scene.inodes[OURS], writes=False)}
    scene.groups(bob=("students",))
    scene.groups()
    assert [errno_of(scene.ops.read, m.Read(1, OURS, BOB, BOB, pid, 1, 0, 10, 0, 0, 0)) for pid in (os.getpid(), ENDED)] == [errno.EACCES, 0]


def test_programs_from_before_the_mount_was_started_are_found(scene, monkeypatch):
    monkeypatch.setattr(gates, "_carried_by_all", lambda: {(BOB, STUDENTS), (BOB, STAFF), (ALICE, 5), (0, STUDENTS)})
    scene.groups(bob=("staff",))
    assert scene.refused(BOB) == {OURS, NAMED}


def test_the_machines_programs_are_seen_with_their_numbers():
    assert (os.getuid(), os.getgid()) in gates._carried_by_all()


def test_new_numbers_make_the_kernel_ask_again_for_who_had_none(scene):
    scene.gate._look_at_numbers()
    assert scene.relearned == 0
    scene.people.changes = 1
    scene.gate._look_at_numbers()
    assert (scene.relearned, scene.forgotten) == (1, {STRANGE})


@pytest.mark.parametrize("way", ["the directory tells of a member", "somebody brings a ticket"])
def test_who_is_new_or_back_finds_their_files_theirs_at_once(scene, way):
    """Else the first programs after a log-in cannot enter the home: to the kernel it is a stranger's until somebody looks again."""
    begun = []
    scene.gate._client.start = begun.append
    scene.people.changes = 1

    async def log_in():
        if way == "somebody brings a ticket":
            welcome = asyncio.ensure_future(scene.gate.welcome())
            await asyncio.sleep(0)
            assert not welcome.done(), "the kernel has not forgotten yet"
            await begun.pop()
            await welcome
        else:
            scene.tell(scene.directory.state)
            await begun.pop()

    asyncio.run(log_in())
    assert scene.forgotten == {STRANGE}


@pytest.fixture
def numbered(scene):
    """The scene with principals as an MRC has them: numbers of the VO, learned once."""
    found = {name: Principal(kind, FIRST_PRINCIPAL + local, name) for (kind, name), local in NUMBERS.items()}
    principals = scene.sessions["n1"].principals = Principals(scene.people)
    principals.learn([], found.values())
    for one in scene.inodes.values():
        one.attr.uid, one.attr.gid = FIRST_PRINCIPAL + one.attr.uid % FIRST_PRINCIPAL, FIRST_PRINCIPAL + one.attr.gid
    scene.people.changes = 1
    scene.gate._look_at_numbers()
    return scene


def test_what_a_group_has_goes_from_the_kernel_also_after_the_accounts_changed(numbered):
    numbered.groups(bob=("students",))
    numbered.groups()
    assert numbered.forgotten == {OURS, OWN, NAMED}
    assert numbered.refused(BOB) == {OURS, NAMED}


def test_what_a_suspended_user_owns_goes_from_the_kernel_also_after_the_accounts_changed(numbered, monkeypatch):
    monkeypatch.setattr(People, "withdrawn", ["bob"])
    numbered.gate.look()
    assert numbered.forgotten == {OWN}
    assert numbered.refused(BOB) == set(numbered.inodes)


def test_what_a_suspended_user_has_open_counts_for_nothing_until_they_are_back(scene, monkeypatch):
    inode, told = _Inode(ino=THEIRS, opened=Opened()), []
    for fh, uid in ((1, BOB), (2, ALICE)):
        inode.opened.count(fh, 1, writes=uid == BOB, stores=False, maps=False, uid=uid)
    scene.ops.handles.files = {fh: SimpleNamespace(uid=uid, inode=inode, writes=fh == 1) for fh, uid in ((1, BOB), (2, ALICE))}
    scene.ops.handles.let_count = lambda fh, _handle, counts: told.append((fh, counts))
    for withdrawn in (["bob"], []):
        monkeypatch.setattr(People, "withdrawn", withdrawn)
        scene.gate.look()
    assert (inode.opened.openers, told) == (((False, ALICE),), [(1, False), (1, True)])
    assert THEIRS not in scene.forgotten


def test_what_belonged_to_an_account_that_went_goes_from_the_kernel(numbered, monkeypatch):
    monkeypatch.delitem(NUMBERS, ("u", "bob"))
    numbered.people.changes = 2
    numbered.gate._look_at_numbers()
    assert numbered.forgotten == {OWN, STRANGE}


def shared(scene, *shares):
    volumes = {
        "v": VolumeRecord(name="v", id=1, mrc="n1", owner="alice", shares=shares),
        "w": VolumeRecord(name="w", id=2, mrc="n1", owner="alice"),
    }
    scene.directory.state = State(volumes=volumes)
    scene.tell(scene.directory.state)


def errno_of(call, request):
    try:
        call(request)
    except FuseError as error:
        return error.errno
    return 0


def test_guests_are_let_in_to_what_is_shared_with_their_vo_and_to_nothing_else(scene):
    ops = scene.ops
    reading, writing = m.Open(*_at(OURS), os.O_RDONLY, 0), m.Open(*_at(OURS), os.O_RDWR, 0)
    other = m.Open(*_at(make_ino(2, 5)), os.O_RDONLY, 0)
    for share, may_read, may_write in (
        ((), errno.EACCES, errno.EACCES),
        ((Share("chem", b"", True, 0),), errno.EACCES, errno.EACCES),
        ((Share("phys", b"", True, 1),), errno.EACCES, errno.EACCES),
        ((Share("phys", b"", False, 0),), 0, errno.EROFS),
        ((Share("phys", b"", True, 0),), 0, 0),
    ):
        shared(scene, *share)
        assert (errno_of(ops.open, reading), errno_of(ops.open, writing), errno_of(ops.setattr, reading)) == (
            may_read,
            may_write,
            may_write,
        )
        assert errno_of(ops.open, other) == errno.EACCES
        assert errno_of(ops.lookup, m.Lookup(*_at(VO_ROOT_INO), b"v")) == may_read
        assert (
            errno_of(ops.lookup, m.Lookup(*_at(VO_ROOT_INO), b"w"))
            == errno_of(ops.opendir, m.Open(*_at(VO_ROOT_INO), 0, 0))
            == errno.EACCES
        )
    assert errno_of(ops.open, m.Open(*_at(OURS, DAVE), os.O_RDONLY, 0)) == errno.EACCES, "without a log-in"


def test_the_kernel_forgets_a_volume_that_is_shared_no_more(scene):
    shared(scene, Share("phys", b"", True, 0))
    assert scene.forgotten == set()
    shared(scene, Share("phys", b"", False, 0))
    assert scene.forgotten == set(scene.inodes)


class _Directory:
    """Of one VO, as this node's xosd shows it."""

    def __init__(self, socket, *, vo, node, scope="all"):
        self.socket, self.vo, self.node, self.scope, self.state = socket, vo, node, scope, State()
        _Directory.last = self

    def on_change(self, call):
        self.tell = call

    async def run(self):
        pass


def test_what_their_vo_accepts_no_more_is_closed_to_guests(scene, monkeypatch):
    monkeypatch.setattr(gates, "NodeDirectory", _Directory)
    ours = scene.gate._client.directory = _Directory("xosd.sock", vo="demo", node="n1")
    ours.state = State(volumes={"v": VolumeRecord(name="v", id=1, mrc="n1", owner="alice", shares=(Share("phys", b"", True, 0),))})
    scene.tell(ours.state)
    reading = m.Open(*_at(OURS), os.O_RDONLY, 0)
    assert errno_of(scene.ops.open, reading) == 0, "the metadata server knows"
    theirs = _Directory.last
    assert theirs.vo == "phys"
    theirs.tell(State(accepted={"demo": ("v",)}))
    assert (errno_of(scene.ops.open, reading), scene.forgotten) == (0, set())
    theirs.tell(State(accepted={"demo": ("w",)}))
    assert (errno_of(scene.ops.open, reading), scene.forgotten) == (errno.EACCES, set(scene.inodes))


def test_guests_copy_from_what_they_may_read_to_what_they_may_write(scene):
    volumes = {
        name: VolumeRecord(name=name, id=number, mrc="n1", owner="alice", shares=(Share("phys", b"", write, 0),))
        for name, number, write in (("v", 1, False), ("w", 2, True))
    }
    scene.directory.state = State(volumes=volumes)
    lib, work = OURS, make_ino(2, 5)
    for source, target, refusal in ((lib, work, 0), (work, lib, errno.EROFS), (work, make_ino(3, 5), errno.EACCES)):
        assert errno_of(scene.ops.copy_file_range, m.CopyFileRange(*_at(source), 1, 0, target, 2, 0, 10, 0)) == refusal


def _at(node, uid=CAROL):
    return 1, node, uid, uid, os.getpid()
