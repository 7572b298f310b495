"""The folders of a node's owner, and members who run as local accounts. Real NFS is tested in `t6_vm`."""

import json
import os

import pytest

from kits import images, shared_console
from kits.grid import own_lab, until
from kits.moves import stalled_move
from kits.rootless import Lender

pytestmark = [pytest.mark.root, pytest.mark.guard]

LOOK = "sh -c 'cat /srv/data/note 2>&- || test -e /srv/data || echo hidden'"


@pytest.fixture(scope="module")
def lab():
    """Only n2 shows /srv/data, to alice's group."""
    with own_lab(f"folders{os.getpid()}", "--nodes", "2") as lab:
        for node in ("n1", "n2"):
            owner(lab, "mount -t tmpfs -o mode=755 srv /srv; mount --make-shared /srv; mkdir -m 777 /srv/data", node)
        lab.out("xos vo group alice lab")
        owner(lab, "echo secret >/srv/data/note; cp /bin/cat /srv/data/show; xos folder add /srv/data --to group:lab@demo")
        yield lab


def owner(lab, script, node="n2"):
    return lab.out(f"set -e; umask 022; {script}", user=None, node=node)


def refusal(lab, script, **how):
    done = lab.sh(script, **how)
    assert done.returncode, done.stdout
    return done.stderr.decode()


def begin(lab, options, script):
    job = lab.out(f"xos sub {options} sh -c '{script}'").strip()
    until(lambda: b"ready" in lab.sh(f"xos logs {job}").stdout, "the job's start")
    return job


def test_a_job_goes_to_the_folder_that_it_names_and_cannot_write_without_the_owners_word(lab):
    layer = images.layer([*images.programs("cat"), images.file("srv/of-image", b"")])
    images.write_layout(lab.file("n1", "/var/tmp/small"), "1", [layer])
    lab.out("xos image add oci:/var/tmp/small:1 small")
    for words in (
        "--cwd /srv/data cat note",
        "/srv/data/show /srv/data/note",
        f"--folder /srv/data {LOOK}",
        f"--cwd /srv/data xos run --cwd home {LOOK}",
        "--image small --cwd /srv/data cat note",
    ):
        assert lab.out(f"xos run {words}") == "secret\n", words
    assert lab.out(f"xos run --node n2 {LOOK}") == "hidden\n"
    assert "Read-only file system" in refusal(lab, "xos run --cwd /srv/data touch new")


def test_another_member_cannot_see_a_groups_folder_or_add_one(lab):
    for words in ("--folder /srv/data true", "--cwd /srv/data true", "/srv/data/show", "xos run --folder /srv/data true"):
        assert "does not show /srv/data to bob" in refusal(lab, f"xos run {words}", user="bob")
    for start in (f"xos run --node n2 {LOOK}", f"job=$(xos sub --node n2 {LOOK}); xos wait $job; xos logs $job"):
        for user, sees in (("alice", "secret\n"), ("bob", "hidden\n")):
            assert lab.out(f"PATH=$PATH:/srv/data; {start}", user=user) == sees
    assert "needs root" in refusal(lab, "xos folder add /srv/data --to demo", user="bob")
    swappable = "mkdir -m 777 /srv/open /srv/open/sub; xos folder add /srv/open/sub --to demo"
    assert "others than root" in refusal(lab, swappable, user=None)


def test_a_module_that_was_loaded_before_leads_the_job_to_its_folder(lab):
    loaded = "LOADEDMODULES=show _LMFILES_=/srv/data/module PATH=/srv/data:$PATH LD_LIBRARY_PATH=/srv/data:/absent"
    said = lab.out(f"{loaded} xos run sh -c 'echo $LOADEDMODULES $LD_LIBRARY_PATH | show'")
    assert said == "show /srv/data\n"
    clean = "xos batch sbatch --wait -w n2 --export=NONE --wrap '! command -v show'"
    lab.out(f"LOADEDMODULES=data _LMFILES_=/srv/data/module PATH=/srv/data:$PATH {clean}")


def test_a_module_in_etc_needs_the_folder_of_its_software(lab):
    run = "LOADEDMODULES=m _LMFILES_=/etc/m PATH=%s:/usr/bin $(which xos) run sh -c 'echo $(hostname) [$LOADEDMODULES]' 2>&1"
    assert lab.out(run % "/srv/data") == "n2 [m]\n"
    said = lab.out(run % "/apps/bin")
    assert "[]" in said
    assert "does not show /apps/bin" in said


def test_an_implied_folder_has_the_data_of_the_submitting_node_or_the_parent(lab):
    for node in ("n1", "n2"):
        owner(lab, f"mkdir /srv/own; echo {node} >/srv/own/at; xos folder add /srv/own --to demo", node)
    run = "cd /srv/own; xos run"
    assert lab.out(f"{run} cat at; {run} --folder /srv/own --node n2 xos run cat at") == "n1\nn2\n"
    assert "is not the same data" in refusal(lab, f"{run} --node n2 true")
    assert "/srv/own is not shared" in refusal(lab, f"{run} --nodes 2 true")
    assert "/srv/own node:n2" in refusal(lab, f"{run} --folder /srv/own --node n2 xos run --cwd home --on node==n1 true")
    parts = "job=$(xos sub --nodes 2 --folder /srv/own --cwd /srv/own cat at) && xos wait $job && xos logs $job"
    assert {"n1", "n2"} & set(lab.out(parts).split())


def test_a_program_in_a_shared_folder_spreads_and_one_in_a_nodes_own_folder_stays(lab):
    for node in ("n1", "n2"):
        owner(lab, "mkdir /srv/tools /srv/mine; cp /usr/bin/printenv /srv/tools/say; cp /usr/bin/printenv /srv/mine/say", node)
        owner(lab, "xos folder add /srv/tools --to demo --shared tools --always; xos folder add /srv/mine --to demo --always", node)
    try:
        script = "echo $XOS_JOB; for top in mine tools; do echo XOS_JOB | xargs /srv/$top/say; done"
        job, own, shared = lab.out(f"cd; xos run --spread -- sh -c '{script}'").split()
        assert job == own != shared
    finally:
        for node in ("n1", "n2"):
            owner(lab, "xos folder remove /srv/tools; xos folder remove /srv/mine", node)


def test_a_job_goes_to_the_folder_of_its_output_file(lab):
    owner(lab, "mkdir -m 777 /srv/logs; xos folder add /srv/logs --to demo --write")
    assert "stays on" not in lab.out("exec 2>&1; xos wait $(xos sub -o /srv/logs/%j hostname)")
    lab.out("xos batch sbatch --wait -o /srv/logs/%j --wrap 'echo $(hostname) $XOS_STREAM_FILES'")
    assert owner(lab, "cat /srv/logs/*") == "n2\nn2\n"


def test_later_mounts_reach_only_a_folder_with_automount(lab):
    owner(lab, "mkdir -p /srv/auto/late /srv/data/late; xos folder add /srv/auto --to demo --write --automount")
    script = "echo ready; until test -e late/here; do sleep 0.1; done; ls /srv/data/late; ! grep /scratch/ /proc/mounts"
    job = begin(lab, "--cwd /srv/auto --folder /srv/data", script)
    owner(lab, "for at in /srv/data/late /srv/auto/late; do mount -t tmpfs late $at; touch $at/here; done")
    assert lab.out(f"xos wait {job}; xos logs {job}") == "ready\n"


def test_adding_a_folder_again_keeps_the_check_of_its_mounts(lab):
    add = "xos folder add /srv/nas --to demo"
    owner(lab, f"for at in /srv/nas /srv/nas/sub; do mount --mkdir -t tmpfs nas $at; done; {add}")
    for place in ("/srv/nas/sub", "/srv/nas"):
        assert owner(lab, f"exec 2>&1; umount {place}; {add}; xos folder list").count(f"{place} is not mounted") == 2
        assert lab.out("PATH=$PATH:/srv/nas xos run --node n2 sh -c 'test -e /srv/nas || echo hidden'") == "hidden\n"
    assert "not mounted" not in owner(lab, f"xos folder remove /srv/nas; {add} 2>&1")


def test_a_lock_that_is_taken_during_precopy_refuses_the_move(lab):
    """Pages of zeros are not sent, so the stalled connection still carries pings."""
    for node in ("n1", "n2"):
        owner(lab, "mkdir /srv/locks; touch /srv/locks/lock; xos folder add /srv/locks --to demo --shared locks", node)
    large = 'python3 -uc "import signal; b = bytes(1) * (40 << 20); print(dict(ready=1)); signal.pause()"'
    script = f"{large} & until test -e go; do sleep 0.1; done; exec 3<lock; flock 3; wait"
    job = begin(lab, "--node n2 --folder /srv/locks --cwd /srv/locks", script)
    with stalled_move(lab, job) as name:
        owner(lab, "cd /srv/locks; touch go; while flock -n lock true; do sleep 0.05; done")
    until(lambda: lab.sh(f"kill -0 $(cat {name}.pid)").returncode, "the end of the move", 60)
    assert "holds a lock on '/srv/locks/lock'" in lab.out(f"xos kill -9 {job}; xos wait {job}; cat {name}")


def test_a_job_migrates_only_to_the_same_data_and_is_not_restored_over_its_later_appends(lab):
    add = "xos folder add /srv/work --to demo --write --shared"
    for node in ("n1", "n2"):
        owner(lab, f"mkdir /srv/work; install -m 666 /dev/null /srv/work/log; {add} of-{node}", node)
    script = "exec 3>>log; echo ready; until test -e go; do sleep 0.1; done; echo line >&3"
    job = begin(lab, "--node n1 --folder /srv/work --cwd /srv/work", script)
    assert "is not the same data" in refusal(lab, f"xos migrate {job} n2")
    owner(lab, f"{add} of-n1")
    checkpoint = lab.out(f"xos migrate {job} n2 >&2 && xos checkpoint {job}").strip()
    owner(lab, "touch /srv/work/go")
    lab.out(f"xos wait {job}")
    restart = f"job=$(xos restart --node n2 %s {checkpoint}) && xos wait $job && xos logs $job 2>&1"
    assert "/srv/work/log has changed since the checkpoint" in refusal(lab, restart % "")
    assert "writes in /srv/work are not rolled back" in lab.out(restart % "--force")


def test_a_restore_accepts_a_longer_log_and_repeatable_children_but_no_rewritten_or_replaced_file(lab):
    owner(lab, "mkdir -m 777 /srv/runs; xos folder add /srv/runs --to demo --write")
    script = "exec 2>>log 3>out; echo a >&3; echo ready; until test -e go; do sleep 0.1; done; echo b >&3; echo line >&2"
    job = begin(lab, "--keep 1h --repeatable-children --cwd /srv/runs", f"{script}; xos run -n -- true")
    assert "can be restored only on node n2" in lab.out(f"xos stat {job}")
    checkpoint = lab.out(f"xos checkpoint {job}").strip()
    owner(lab, "touch /srv/runs/go")
    restart = f"job=$(xos restart --node n2 {checkpoint}) && xos wait $job && xos logs $job 2>&1"
    said = lab.out(f"xos wait {job} && {restart}")
    assert "/srv/runs/log may get the job's output" in said
    assert "they may run twice" in said
    for change in ("cp -p out copy; echo another run >out", "mv copy out"):
        owner(lab, f"cd /srv/runs; {change}")
        assert "/srv/runs/out has changed since the checkpoint" in refusal(lab, restart)


def test_a_member_runs_as_a_local_account_only_while_both_agree(lab):
    owner(lab, "groupadd -g 6001 staffers; groupadd -g 5001 strangers; useradd -u 5001 -g staffers -G disk anna")
    as_anna = "setpriv --reuid 5001 --regid 6001 --clear-groups cat /xos/demo/home-bob/mine"
    who = "xos run --node n2 sh -c 'echo word >mine && id -un'"
    assert "offers bob@demo no account" in refusal(lab, "xos account accept anna n2", user="bob")
    assert "of the system" in refusal(lab, "xos account map bob@demo daemon", user=None, node="n2")
    owner(lab, "xos account map bob@demo anna")
    assert "offers alice@demo no account" in refusal(lab, "xos account accept anna n2")
    assert lab.out(who, user="bob") == "bob\n"
    assert "Permission denied" in refusal(lab, as_anna, user=None, node="n2")

    assert lab.out(f"xos account accept anna n2 >&2; {who}", user="bob") == "anna\n"
    assert owner(lab, as_anna) == "word\n"
    assert lab.out("xos run --node n2 getent passwd 5001 anna", user="bob").count(":/home/bob.demo:") == 2
    script = "id -G; test $(stat -c %g mine) != 5001 && cp -p mine copy && xos run --node n1 cat copy"
    assert lab.out(f"xos run --node n2 sh -c '{script}'; xos ssh-config >config; ssh -F config n2 id -un", user="bob").split() == [
        "6001",
        "word",
        "anna",
    ]
    script = "exec 3>>mine; echo ready; until grep -q ^newcomer /etc/group && grep ^anna.*bob.demo /etc/passwd; do sleep 0.2; done; sleep 1000"
    job = lab.out(f"xos sub --node n2 sh -c '{script}'", user="bob").strip()
    until(lambda: b"ready" in lab.sh(f"xos logs {job}", user="bob").stdout)
    owner(lab, "useradd -u 5900 -g staffers newcomer; groupadd -g 6900 newcomer")
    until(
        lambda: b"anna:" in lab.sh(f"xos logs {job}", user="bob").stdout, "the job's own /etc/passwd, after the node's was replaced"
    )
    assert f"job {job} of bob runs" in refusal(lab, "xos account withdraw n2", user="bob")
    lab.out(f"set -e; xos migrate {job} n1; xos migrate {job} n2; xos kill -9 {job}; xos wait {job} || true", user="bob")

    assert lab.out(f"xos account withdraw n2 >&2; {who}", user="bob") == "bob\n"
    assert "Permission denied" in refusal(lab, as_anna, user=None, node="n2")


def test_the_owner_ends_a_mapping_with_all_processes_of_the_member(lab):
    owner(lab, "useradd -u 5002 berta; xos account map alice@demo berta")
    lab.out("xos account accept berta n2; xos ssh-config >config; ssh -F config -fN n2 </dev/null >/dev/null 2>&1")
    job = begin(lab, "--node n2", "xos run true; echo ready; sleep 1000")
    shared_console.make_certificate(lab)
    owner(lab, shared_console.ON)
    shared_console.Visitor(lab).sign_in("alice")
    processes = "ps -ww -u 5002 -o args= || true"
    before = owner(lab, processes)
    assert all(name in before for name in ("sshd", "jobsagent", "console.shared.worker", "sleep")), before
    assert "--force" in refusal(lab, "xos account unmap alice@demo", user=None, node="n2")
    assert owner(lab, f"xos account unmap --force alice@demo >&2; {processes}") == ""
    assert "ends your use of berta" in lab.out(f"xos logs {job} 2>&1")
    assert "owner ended your use" in lab.out(f"xos wait {job}; xos stat {job}")
    assert json.loads(lab.out(f"xos stat --json {job}"))["outcome"] == "lost"
    assert lab.out("xos run --node n2 id -un") == "alice\n"


def test_a_node_without_root_shows_a_folder_read_only(lab):
    lender = Lender(lab, "n2", 4321)
    with lender.joined():
        lender.out("xos folder add --user /srv/data --to demo")
        said = lender.use("run --cwd /srv/data sh -c 'cat note; ! touch new'")
        lender.out("xos folder add --user ~ --to demo")
        look = "find .local -name 'joined-*' -o -name node.json"
        assert "node.json" in lender.out(look)
        assert lender.use(f"run --cwd {lender.home} -- find .local/state -mindepth 1").split() == [".local/state/xtreemos"]
    assert "secret" in said
    assert "Read-only file system" in said
