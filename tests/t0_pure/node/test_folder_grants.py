"""Which of the owner's folders a job gets, with which variables, and where it may go on; and the uids of mapped members."""

import asyncio
import contextlib
import threading

import pytest
from msgspec.structs import replace

from xtreemos.aem.jobspec import BadSpec, JobSpec
from xtreemos.errors import UsageError
from xtreemos.foundation.identity.accounts import AccountMapping, Accounts, write_snapshot
from xtreemos.foundation.linux.mountinfo import MountRow
from xtreemos.foundation.userdb import load_snapshot
from xtreemos.foundation.userdb_calls import Directory
from xtreemos.node.checkpoint.image.model import FolderFile
from xtreemos.node.checkpoint.image.owner_folders import is_usable
from xtreemos.node.folders import probes, store
from xtreemos.node.folders.model import Folder, Shown, choose, keep_notices, misfit
from xtreemos.node.jobs.sandbox import JOB_PATH, callers_variables, has_nodes_path

DATA = Folder(path="/data", source="/mnt/data", grants={"group:lab@demo": True, "group:guests@demo": False, "other": True})


def job(**fields):
    return JobSpec(**{"job": "jaaaaaaaaaaaa", "vo": "demo", "user": "alice", "argv": ["true"]} | fields)


def rights(spec, groups=("lab",), folder=DATA):
    return [(one.writable, one.is_needed) for one in choose([folder], spec, groups)]


@pytest.mark.parametrize("names", [{"folders": ("/data/lab",)}, {"cwd": "/mnt/data"}, {"cwd": "/usr", "argv": ["../data/fit"]}])
def test_a_named_folder_is_shown_to_its_audience_only(names):
    found = [rights(job(**names), groups) for groups in (["lab", "guests"], ["guests"], ["other"])]
    assert found == [[(True, True)], [(False, True)], []]


def test_a_job_with_a_scope_of_files_only_reads_the_folders_that_are_always_shown():
    always = replace(DATA, always=True)
    assert rights(job(cwd="/database")) == rights(job(cwd="/data", volumes={})) == []
    assert rights(job(), folder=always) == [(True, False)]
    assert rights(job(volumes={}), folder=always) == [(False, False)]


@pytest.mark.parametrize("path", ["data", "/", "/data/../etc", "/it's", "/a\nb"])
def test_a_job_names_a_folder_by_a_plain_path(path):
    with pytest.raises(BadSpec):
        job(folders=(path,))


@pytest.mark.parametrize("path", ["/", "/home", "/var", "/usr/share", "/proc/1", "/absent"])
def test_a_folder_cannot_cover_a_part_of_the_sandbox(path):
    with pytest.raises(UsageError):
        store.examine(path, [], ["demo"])


def test_the_same_path_is_not_the_same_data():
    local, shared = Shown("/data", True, "n1"), Shown("/data", True, "n1", "nas", "inst")
    assert misfit([local], [shared]) == misfit([shared], [replace(shared, node="n2")]) == ""
    assert "not declared" in misfit([local], [replace(local, node="n2")])
    assert "not the same" in misfit([shared], [replace(shared, node="n2", owner="stranger")])
    assert "read-only" in misfit([shared], [replace(shared, writable=False)])
    assert "does not show" in misfit([shared], [])


def test_a_kept_job_is_told_that_an_unshared_folder_ties_it_to_its_node():
    assert "only on node n1" in keep_notices([Shown("/apps", False, "n1")])[0]
    assert keep_notices([Shown("/apps", False, "n1", "nas")]) == []


def test_only_a_file_that_the_job_overwrites_may_have_grown():
    for is_overwritten in (True, False):
        saved = FolderFile(b"/data/f", 10, 5, is_overwritten)
        assert [is_usable(saved, *now) for now in ((10, 5), (20, 6), (9, 6))] == [True, is_overwritten, False]


def test_inode_numbers_count_only_if_both_mounts_have_lasting_ones():
    for old, expected in ((b"3 sum", [True, False, True, False]), (b"0 sum", [True, True, True, False])):
        saved = FolderFile(b"/data/f", 10, 5, True, identity=old)
        assert [is_usable(saved, 20, 6, now) for now in (b"3 sum", b"28 sum", b"0 sum", b"0 other")] == expected


@pytest.mark.parametrize(("top", "shown", "is_kept"), [("/opt", [], True), ("/apps", ["/apps"], True), ("/apps", [], False)])
def test_a_module_comes_with_its_search_paths_or_not_at_all(top, shown, is_kept):
    env = {"LOADEDMODULES": "m", "_LMFILES_": f"{top}/m", "_ModuleTable001_": "x", "LD_LIBRARY_PATH": f"{top}/lib"}
    found = callers_variables(job(env=env | {"PATH": f"{top}/bin:/absent"}), shown)
    assert found == (env | {"PATH": f"{top}/bin:{JOB_PATH}"} if is_kept else {"PATH": JOB_PATH})


def test_libraries_in_the_grids_files_stay_on_the_search_path():
    env = {"LD_LIBRARY_PATH": "/home/alice.demo/lib:/home/alice/lib:/srv/lib:lib:/xos/demo/tools/lib"}
    assert callers_variables(job(env=env), [])["LD_LIBRARY_PATH"] == "/home/alice.demo/lib:/xos/demo/tools/lib"


def test_installed_software_stays_on_the_search_paths_and_on_its_side_of_the_systems_programs():
    env = {
        "PATH": "/usr/local/cuda/bin:/usr/local/bin:/usr/../srv:/usr/bin:/opt/x/bin",
        "LD_LIBRARY_PATH": "/usr/local/cuda/lib64:/srv",
    }
    kept = {"PATH": f"/usr/local/cuda/bin:{JOB_PATH}:/opt/x/bin", "LD_LIBRARY_PATH": "/usr/local/cuda/lib64"}
    assert callers_variables(job(env=env), []) == kept
    assert not has_nodes_path(job(env=env), ())
    assert has_nodes_path(job(env={"PATH": "/usr/local/bin:/usr/bin:/bin:/usr/games"}), ())
    assert callers_variables(job(env=env | {"LOADEDMODULES": "m", "_LMFILES_": "/apps/m"}), []) == {"PATH": JOB_PATH}


def test_a_file_transfer_takes_no_search_path_from_its_caller():
    names = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "BASH_ENV", "ENV", "PERL5LIB", "GCONV_PATH", "BASH_FUNC_find%%")
    env = dict.fromkeys(names, "/xos/demo/tools") | {"TZ": "UTC"}
    assert all("/xos/demo/tools" in callers_variables(job(env=env), [])[name] for name in names)
    assert callers_variables(job(env=env | {"XOS_FILE_WORK": ""}), []) == {"PATH": JOB_PATH, "TZ": "UTC"}


def test_a_dead_server_holds_one_thread():
    revived, calls = threading.Event(), []

    def probe(folder, _cwd):
        calls.append(folder)
        revived.wait()
        return ""

    async def story():
        asking = probes.Probes(probe, answer_s=0.01)
        try:
            while not calls:
                await asking.trouble(DATA, "")
            assert [await asking.trouble(DATA, "") for _job in range(9)] == [probes.SILENT] * 9
            assert len(calls) == 1
        finally:
            revived.set()
        while await asking.trouble(DATA, ""):
            pass

    asyncio.run(story())


def test_an_empty_mount_point_is_not_taken_for_the_data(tmp_path):
    assert "is not mounted" in probes.trouble_of(replace(DATA, source=str(tmp_path), mount=str(tmp_path)), "")


def test_mounts_that_come_and_go_are_not_required():
    mounts = ["/d nfs rw", "/d/a autofs rw", "/d/a/b nfs rw", "/d/own fuse user_id=1000", "/d/s fuse user_id=0", "/dd nfs rw"]
    assert store.lasting_submounts("/d", [MountRow("", "", (0, 0), "/", *one.split()) for one in mounts]) == ("/d/a", "/d/s")


def test_a_local_uid_is_never_among_those_that_the_node_kills_or_names(tmp_path):
    with contextlib.closing(Accounts(tmp_path / "db")) as accounts:
        grid_uid = accounts.uid_for("alice", "demo")
        accounts.set_mapping(AccountMapping("alice", "demo", "anna", 5001, accepted=True))
    with contextlib.closing(Accounts(tmp_path / "db")) as accounts:
        assert accounts.uid_for("alice", "demo") == 5001
        assert [one.uid for one in accounts.all()] == [accounts.grid_uid("alice", "demo")] == [grid_uid]
        write_snapshot(tmp_path / "snapshot", [accounts.by_uid(5001)])
        accounts.retire("demo")
        assert accounts.by_uid(5001) is None
    names = Directory(load_snapshot(str(tmp_path / "snapshot"))[0], None, frozenset())
    assert (names.by_name["alice.demo"]["uid"], names.by_uid, names.by_gid) == (5001, {}, {})
