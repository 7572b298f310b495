"""SAGA's files and streams on an ordinary folder and this machine's loopback: the cases that programs for it rely on."""

from __future__ import annotations

import os
import threading

import pytest

from xtreemos import saga


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "a").write_bytes(b"0123456789")
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "b.txt").write_bytes(b"b")
    return saga.filesystem.Directory(str(tmp_path))


def names(urls):
    return [str(url) for url in urls]


def test_a_file_is_read_and_written_in_pieces(folder):
    with folder.open("a", saga.READWRITE) as file:
        assert (file.size, file.get_size(), file.read(3), file.read()) == (10, 10, b"012", b"3456789")
        assert file.seek(-2, saga.END) == 8
        assert file.write("xyz") == 3
        file.seek(0)
        assert file.read_v([1, 2]) == [b"0", b"12"]
        with pytest.raises(saga.NotImplemented, match="no extended modes"):
            file.read_e("JPEG.crop", "")
    with pytest.raises(saga.IncorrectState):
        file.read()
    assert folder.size("a") == 11


@pytest.mark.parametrize(
    ("name", "flags", "error"),
    [
        ("none", saga.READ, saga.DoesNotExist),
        ("a", saga.CREATE | saga.EXCLUSIVE | saga.WRITE, saga.AlreadyExists),
        ("inner", saga.WRITE, saga.BadParameter),
        ("no/such", saga.CREATE | saga.WRITE, saga.DoesNotExist),
    ],
)
def test_a_file_that_cannot_be_opened(folder, name, flags, error):
    with pytest.raises(error):
        folder.open(name, flags)


def test_flags_of_open(folder):
    folder.open("new/deep/c", saga.CREATEPARENTS | saga.CREATE | saga.WRITE).close()
    assert folder.is_file("new/deep/c")
    with folder.open("a", saga.APPEND | saga.WRITE) as file:
        file.write(b"!")
    assert folder.open("a").read() == b"0123456789!"
    folder.open("a", saga.TRUNCATE | saga.WRITE).close()
    assert folder.size("a") == 0


def test_names_are_listed_and_found(folder):
    assert names(folder.list()) == names(folder) == ["a", "inner"]
    assert names(folder.list("a*")) == ["a"]
    assert names(folder.find("*.txt")) == ["inner/b.txt"]
    assert names(folder.find("*.txt", saga.Flags.NONE)) == []
    assert (folder.num_entries, str(folder.get_entry(1))) == (2, "inner")
    assert folder.is_dir("inner")
    assert folder.is_entry("a")
    assert not folder.exists("b.txt")
    folder.change_dir("inner")
    assert folder.exists("b.txt")
    assert folder.name == "inner"


def test_copies_links_moves_and_their_refusals(folder):
    folder.copy("a", "inner")
    assert folder.open("inner/a").size == 10
    with pytest.raises(saga.AlreadyExists):
        folder.copy("a", "inner")
    folder.copy("a", "inner", saga.OVERWRITE)
    with pytest.raises(saga.BadParameter):
        folder.copy("inner", "other")
    folder.copy("inner", "other", saga.RECURSIVE)
    folder.move("other/a", "c")
    assert names(folder.open_dir("other")) == ["b.txt"]
    folder.link("c", "inner/link")
    assert folder.is_link("inner/link")
    assert str(folder.read_link("inner/link")) == "../c"
    assert folder.open("inner/link").read(2) == b"01"
    with pytest.raises(saga.SagaException):
        folder.remove("inner")
    folder.remove("inner", saga.RECURSIVE)
    folder.open("c").remove()
    assert names(folder) == ["a", "other"]


def test_an_entry_by_itself(folder):
    one = saga.namespace.Entry(f"file://localhost{folder.path}/a")
    one.copy("copy")
    one.move("moved")
    assert one.name == "moved"
    assert names(folder) == ["copy", "inner", "moved"]
    with pytest.raises(saga.DoesNotExist):
        saga.namespace.Entry(f"{folder.path}/a")


def test_rights_are_those_of_the_file(folder):
    one = folder.open("a")
    one.permissions_deny("*", saga.Permission.ALL)
    assert not one.permissions_check("*", saga.Permission.READ)
    one.permissions_allow("*", saga.Permission.READ | saga.Permission.EXEC)
    assert os.stat(one.path).st_mode & 7 == 5
    assert one.permissions_check(one.owner, saga.Permission.READ | saga.Permission.WRITE)
    with pytest.raises(saga.BadParameter, match="setfacl"):
        one.permissions_allow("nosuchuser", saga.Permission.READ)


def tree(top):
    """Return the content of each file and the text of each link below a folder."""
    paths = [path for path in top.rglob("*") if path.is_symlink() or path.is_file()]
    return {str(path.relative_to(top)): f"-> {os.readlink(path)}" if path.is_symlink() else path.read_text() for path in paths}


BEFORE = {
    "a": "A",
    "b": "B",
    "l": "-> a",
    "d/x.c": "X",
    "d/y.h": "Y",
    "d/.z.c": "Z",
    "t/d/x.c": "old",
    "t/d/kept": "K",
    "t/b/in": "I",
}
O, R = saga.OVERWRITE, saga.RECURSIVE  # noqa: E741


@pytest.fixture
def top(tmp_path, monkeypatch):
    for name, content in BEFORE.items():
        (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(content[3:]) if content.startswith("-> ") else path.write_text(content)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def opened(name):
    return (saga.filesystem.Directory if os.path.isdir(name) else saga.filesystem.File)(name)


D_GONE = dict.fromkeys(["d/x.c", "d/y.h", "d/.z.c"])


@pytest.mark.parametrize(
    ("name", "method", "arguments", "changes"),
    [
        ("a", "move", ("b", O), {"a": None, "b": "A"}),
        (".", "move", ("a", "b", int(O)), {"a": None, "b": "A"}),
        ("a", "move", (".", O), {}),
        ("a", "copy", ("b", O), {"b": "A"}),
        ("a", "link", ("b", O), {"b": "-> a"}),
        ("a", "copy", ("new/", saga.CREATEPARENTS), {"new/a": "A"}),
        ("a", "remove", (saga.Flags.NONE,), {"a": None}),
        ("l", "remove", (saga.DEREFERENCE,), {"a": None}),
        ("l", "copy", ("b", O), {"b": "-> a"}),
        ("d", "remove", (R,), D_GONE),
        ("d", "copy", ("in", R), {"d/in/x.c": "X", "d/in/y.h": "Y", "d/in/.z.c": "Z"}),
        (".", "move", ("d", "t", O | R), D_GONE | {"t/d/x.c": "X", "t/d/y.h": "Y", "t/d/.z.c": "Z"}),
        (".", "copy", ("d/*.{c,h}", "t"), {"t/x.c": "X", "t/y.h": "Y"}),
        (".", "remove", ("d/*.c",), {"d/x.c": None}),
    ],
)
def test_calls_with_the_standards_arguments_change_exactly_this(top, name, method, arguments, changes):
    getattr(opened(name), method)(*arguments)
    assert tree(top) == {path: content for path, content in (BEFORE | changes).items() if content is not None}


@pytest.mark.parametrize(
    ("name", "method", "arguments", "error"),
    [
        ("a", "link", (".", O), saga.BadParameter),
        ("l", "move", ("a", O), saga.BadParameter),
        ("l", "link", ("a", O), saga.BadParameter),
        ("l", "copy", ("a", O), saga.BadParameter),
        ("a", "move", ("none/",), saga.BadParameter),
        ("a", "move", (None,), saga.BadParameter),
        ("a", "move", ("b", None), saga.BadParameter),
        ("a", "move", (O,), saga.BadParameter),
        ("a", "move", ("b", True), saga.BadParameter),
        ("a", "move", (), saga.BadParameter),
        ("b", "move", ("t", O), saga.AlreadyExists),
        ("b", "copy", ("t", O), saga.AlreadyExists),
        (".", "move", ("d", "a", O), saga.AlreadyExists),
        (".", "move", ("t", "t/d", O), saga.BadParameter),
        (".", "move", ("d/*", "a", O), saga.BadParameter),
        (".", "move", ("{d,t/d}/x.c", "t/b", O), saga.BadParameter),
        (".", "move", ("a", "b", "OVERWRITE"), saga.BadParameter),
        ("d", "remove", (2027,), saga.BadParameter),
        ("d", "remove", (0, R), saga.BadParameter),
        ("d", "move", ("x.c", 2), saga.BadParameter),
        (".", "remove", ("a#2",), saga.DoesNotExist),
        (".", "remove", (saga.Url("a#2"),), saga.IncorrectURL),
        (".", "remove", (saga.Url("*"),), saga.DoesNotExist),
        (".", "make_dir", ("d", saga.EXCLUSIVE), saga.AlreadyExists),
        (".", "make_dir", ("a",), saga.AlreadyExists),
    ],
)
def test_a_call_that_is_refused_changes_nothing(top, name, method, arguments, error):
    with pytest.raises(error):
        getattr(opened(name), method)(*arguments)
    assert tree(top) == BEFORE


@pytest.mark.parametrize("name", ["a#1", "a?1", "c:1", "%61", " a", "[ab]", "*", "\udcfc"], ids=ascii)
def test_each_listed_name_leads_to_its_own_file(top, name):
    (top / name).write_text("own")
    folder = opened(".")
    [listed] = [url for url in folder.list() if str(url) == name]
    for spelt in (listed, name, top / name, folder.open(listed).url, str(folder.open(listed).url)):
        assert (folder.open(spelt).read(), folder.get_size(spelt)) == (b"own", 3)
    folder.remove(name)
    assert tree(top) == BEFORE


def test_a_link_in_a_linked_folder_leads_to_its_source(top):
    (top / "short").symlink_to("t/d")
    opened("a").link("short")
    assert (top / "t/d/a").read_text() == "A"


def test_patterns_folders_that_exist_and_sessions_in_any_place(top):
    session = saga.Session()
    folder = saga.filesystem.Directory(session, "d", saga.READ)
    assert folder.session is saga.filesystem.File("a", session, saga.READ).session is session
    assert names(folder.list("*.{c,h}")) == names(folder.list(".")) == [".z.c", "x.c", "y.h"]
    assert names(opened(".").list("d/[^x]*")) == ["d/y.h"]
    assert names(opened(".").list("l", saga.DEREFERENCE)) == ["a"]
    (top / "d" / "up").symlink_to("..")
    assert names(folder.find("kept", R | saga.DEREFERENCE)) == ["up/t/d/kept"]
    opened(".").make_dir("d")
    opened(".").permissions_deny("t", "*", saga.Permission.ALL, R)
    assert [os.stat(name).st_mode & 7 for name in ("t", "t/d/kept")] == [0, 0]


def test_an_entry_keeps_the_scheme_by_which_it_was_opened(top, monkeypatch):
    monkeypatch.setattr(saga.namespace, "GRID_FILES", top)
    file = saga.filesystem.Directory("xos://t/files/d").open("kept")
    assert names([file.get_url(), file.get_cwd()]) == ["xos://t/files/d/kept", "xos://t/files/d"]
    assert opened("t/d/kept").url.scheme == "file"


def test_a_container_takes_the_mode_of_waiting_first_too():
    container, never = saga.TaskContainer(), threading.Event()
    slow, quick = saga.Task(never.wait).run(), saga.Task(int).run()
    cookie = container.add(slow)
    container.add(quick)
    assert container.wait(saga.ANY) is quick
    assert container.remove(cookie) is slow
    never.set()


def test_a_stream_between_two_programs():
    with saga.stream.Service() as service:
        here = saga.Task(saga.stream.Stream(service.url).connect, 10.0).run()
        there = service.serve(10.0)
        with here.result as stream, there:
            assert stream.wait(saga.stream.Activity.READ, 0.0) == saga.stream.Activity(0)
            there.write(b"hello")
            assert stream.wait(saga.stream.Activity.READ | saga.stream.Activity.WRITE, 10.0) == 3
            assert stream.read() == b"hello"
            there.close()
            assert stream.read() == b""
            assert stream.state == saga.stream.StreamState.DROPPED
        with pytest.raises(saga.Timeout):
            service.serve(0.0)
    with pytest.raises(saga.NoSuccess):
        saga.stream.Stream(service.url).connect(10.0)
    with pytest.raises(saga.IncorrectURL):
        saga.stream.Stream("ssh://host")


def test_a_pattern_is_matched_in_the_folder_in_which_the_call_acts(top):
    (top / "short").symlink_to("t/d")
    for name in ("one.tmp", "two.tmp", "t/one.tmp", "t/other.tmp"):
        (top / name).touch()
    opened(".").remove("short/../*.tmp")
    assert sorted(str(path.relative_to(top)) for path in top.rglob("*.tmp")) == ["t/one.tmp", "t/other.tmp"]


def test_a_device_that_cannot_be_synced_is_closed():
    with saga.filesystem.File(os.devnull, saga.WRITE) as file:
        assert file.write("x") == 1
    with pytest.raises(saga.IncorrectState):
        file.write("x")


def test_patterns_select_bytes(folder):
    with folder.open("a", saga.READWRITE) as file:
        assert (file.size_p("(1,2,4,9)"), file.read_p("(1, 2, 4, 9)"), file.modes_e()) == (18, b"12569", [])
        assert file.read_p("(0,2,5,2,(0,0,2,2))") == b"0257"
        assert (file.write_p("(0,2,5,2,(0,0,2,2))", b"abcd"), file.read()) == (4, b"a1b34c6d89")
        for pattern in (
            "",
            "(2,1,4,1)",
            "(0,3,2,2)",
            "(0,1,2,0)",
            "(0,1,4,2,(0,2,3,1))",
            "(0,0,1,1," * 999 + "(0,0,1,1" + ")" * 1000,
        ):
            with pytest.raises(saga.BadParameter):
                file.read_p(pattern)
        with pytest.raises(saga.BadParameter):
            file.write_p("(0,1,2,1)", b"abc")
    with folder.open("a", saga.WRITE | saga.APPEND) as file, pytest.raises(saga.IncorrectState):
        file.write_p("(0,0,1,1)", b"x")


def test_a_logical_file_keeps_its_locations(tmp_path, folder):
    catalogue = saga.replica.LogicalDirectory(tmp_path)
    file, here = catalogue.open("logical", saga.CREATE | saga.READWRITE), f"file://localhost{tmp_path}"
    file.add_location("gsiftp://far/a")
    with pytest.raises(saga.IncorrectState):
        file.replicate("copy")
    file.add_location("a")
    file.add_location(f"{here}/a")
    file.replicate("copy")
    file.update_location("gsiftp://far/a", "gsiftp://near/a")
    file.remove_location("a")
    assert names(catalogue.open("logical").list_locations()) == [f"{here}/copy", "gsiftp://near/a"]
    assert folder.open("copy").read() == folder.open("a").read()
    for error, call, *arguments in [
        (saga.AlreadyExists, file.replicate, "a"),
        (saga.AlreadyExists, file.update_location, "copy", "gsiftp://near/a"),
        (saga.DoesNotExist, file.remove_location, "a"),
        (saga.DoesNotExist, catalogue.open, "nosuch"),
        (saga.BadParameter, file.replicate, "inner"),
        (saga.BadParameter, catalogue.open, "inner"),
        (saga.IncorrectState, catalogue.open("a").replicate),
        (saga.NotImplemented, file.replicate, "xos://n2@demo/files/data/a"),
    ]:
        with pytest.raises(error):
            call(*arguments)


def test_logical_files_are_found_by_their_metadata(tmp_path, folder):
    catalogue = saga.replica.LogicalDirectory(folder.url)
    (tmp_path / "dangling").symlink_to("nosuch")
    first, second = catalogue.open("a"), catalogue.open_dir("inner").open("b.txt")
    first.set_attribute("run", "17")
    second.set_attribute("run", "18")
    second.set_vector_attribute("tags", ["raw", "good"])
    assert (second.list_attributes(), second.get_vector_attribute("tags")) == (["run", "tags"], ["raw", "good"])
    assert names(catalogue.find("*", ["run=1*"])) == ["a", "inner/b.txt"]
    assert names(catalogue.find("*", ["run", "tags=good"])) == ["inner/b.txt"]
    first.remove_attribute("run")
    for error, call, *arguments in [
        (saga.DoesNotExist, first.get_attribute, "run"),
        (saga.DoesNotExist, first.remove_attribute, "run"),
        (saga.IncorrectState, second.set_attribute, "tags", "x"),
        (saga.BadParameter, first.set_attribute, "", "x"),
    ]:
        with pytest.raises(error):
            call(*arguments)
