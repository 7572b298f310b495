"""The real Apptainer inside jobs. The owners have it in /opt/apptainer."""

from __future__ import annotations

import contextlib
import json

import pytest

from kits import images
from kits.grid import ROOT, until
from kits.images import file, folder, link

pytestmark = pytest.mark.root

APPTAINER = ROOT / "build/apptainer"
IN_JOB = "--cwd home -e PATH=/opt/apptainer/bin:/opt/engines/bin:/usr/bin"
STEPS = """set -e
env - PATH=$PATH apptainer -s exec --no-home --pid -B $PWD /opt/tool.sif sh -c 'echo first; until test -e $0; do sleep 0.1; done' $PWD/go1
echo between
until test -e go2; do sleep 0.1; done
apptainer -s exec --containall /opt/tool.sif sh -c 'test -d /xos && cat /release'
"""
"""The first step has the form in which Nextflow calls Apptainer."""
SNAKEFILE = 'rule a:\n    output: "made"\n    container: "/opt/tool.sif"\n    shell: "cat /release >{output}"\n'
TOOL = {
    "cwlVersion": "v1.2",
    "class": "CommandLineTool",
    "requirements": {"DockerRequirement": {"dockerImageId": "tool.sif"}},
    "baseCommand": ["cat", "/release"],
    "stdout": "said",
    "inputs": [],
    "outputs": {"said": "stdout"},
}


def switch(grid, node, option):
    grid.out(f"xos up {option}", user=None, node=node)


@pytest.fixture
def owners(grid):
    yield grid
    grid.kill_all()
    for node in ("n1", "n2"):
        if json.loads(grid.file(node, "/var/lib/xtreemos/node/node.json").read_text()).get("containers"):
            switch(grid, node, "--no-containers")


@pytest.fixture
def site(grid, tmp_path):
    if not APPTAINER.exists():
        pytest.skip("Apptainer is not in build/apptainer: run `make dev`")
    folders = map(folder, ("usr", "usr/bin", "etc", "dev", "proc", "sys", "tmp", "var", "var/tmp", ".singularity.d"))
    others = [link("bin", "usr/bin"), link("usr/bin/sh", "bash"), file("release", b"of the image\n")]
    others.append(file(".singularity.d/runscript", b'#!/bin/sh\nexec "$@"\n', 0o755))
    images.write_sif(tmp_path / "tool.sif", [*folders, *images.programs("bash", "cat", "sleep"), *others])
    with contextlib.ExitStack() as held:
        for node in ("n1", "n2"):
            grid.out("mount -t tmpfs -o mode=755 opt /opt", user=None, node=node)
            held.callback(grid.out, "umount -l /opt", user=None, node=node)
            script = f"mount --mkdir --bind {APPTAINER} /opt/apptainer && cat >/opt/tool.sif"
            grid.out(script, user=None, node=node, stdin=(tmp_path / "tool.sif").read_bytes())
        yield grid


@pytest.mark.story
@pytest.mark.usefixtures("owners")
def test_apptainer_runs_where_the_owner_allows_it_and_also_after_a_migration(site):
    site.out("cd; rm -f go1 go2; cat >steps.sh", stdin=STEPS.encode())
    for script in (
        f"r {IN_JOB} -- apptainer exec /opt/tool.sif cat /release",
        f"job=$(xos sub {IN_JOB} -- sh steps.sh); xos wait $job; xos logs $job",
        "cd; xos batch sbatch -W -o /dev/null --wrap 'echo $XOS_JOB >batch-id; apptainer run /opt/tool.sif'; xos logs $(cat batch-id)",
    ):
        said = site.sh(f"exec 2>&1; {script}").stdout.decode()
        assert "`xos up --containers`" in said
        assert "--image" in said

    def wait_for(word):
        until(lambda: word in site.sh(f"xos logs {job}").stdout.decode() or site.row(job)["state"] == "failed", word)
        assert word in site.out(f"xos logs {job} 2>&1")

    switch(site, "n2", "--containers")
    assert site.out("xos run --cwd home --on containers -- hostname") == "n2\n"
    job = site.out(f"xos sub --node n2 {IN_JOB} -- sh steps.sh").strip()
    wait_for("first")
    assert b"is running a container" in site.sh(f"xos migrate {job} n1").stderr
    assert site.out(f"xos run --into {job} -- cat /proc/1/comm") == "init\n"
    site.home("n1", "go1").touch()
    wait_for("between")
    assert b"may run containers" in site.sh(f"xos migrate {job} n1").stderr
    switch(site, "n1", "--containers")
    site.out(f"xos migrate {job} n1 && touch ~/go2")
    wait_for("of the image")
    site.out(f"xos wait {job}")


def test_a_job_gets_user_namespaces_only_by_the_owners_switch_and_rules(owners):
    def has_them(user):
        return owners.out("r --cwd home -- sh -c 'unshare -Urm true; echo $? /dev/fus[e]'", user=user)

    assert has_them("alice") == "1 /dev/fus[e]\n"
    assert b"root" in owners.sh("xos up --containers").stderr
    switch(owners, "n2", "--containers")
    rules = owners.file("n2", "/var/lib/xtreemos/node/policy.cedar")
    rules.write_text('forbid (principal == User::"bob", action, resource) when { context.containers };')
    try:
        assert (has_them("alice"), has_them("bob")) == ("0 /dev/fuse\n", "1 /dev/fus[e]\n")
        assert b"owner" in owners.sh("r --cwd home --on containers -- true", user="bob").stderr
    finally:
        rules.unlink()
    switch(owners, "n2", "--no-containers")
    assert has_them("alice") == "1 /dev/fus[e]\n"


def test_root_of_a_container_cannot_undo_the_sandbox(owners):
    switch(owners, "n2", "--containers")
    tries = [
        "mount -t tmpfs own /tmp",
        "umount -l /var/lib/xtreemos",
        "mount -o remount,bind,rw /run/xos/app",
        "test -r /etc/shadow",
        "test -w /proc/sys/kernel/core_pattern",
        "test -w /proc/sysrq-trigger",
    ]
    script = "".join(f"if {one}; then echo {one}; fi\n" for one in tries)
    assert owners.out("r --cwd home -- unshare -Urm sh", stdin=script.encode()).splitlines() == tries[:1]


@pytest.mark.soak(case="container-engines")
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("owners")
def test_snakemake_and_cwltool_run_their_container_steps(site):
    site.out(f"mount --mkdir --bind {ROOT}/build/engines /opt/engines", user=None, node="n2")
    site.out("cd; cat >Snakefile", stdin=SNAKEFILE.encode())
    site.out("cd; cp /opt/tool.sif .; cat >tool.cwl", stdin=json.dumps(TOOL).encode())
    run = f"r {IN_JOB} -e PYTHONPATH=/opt/engines --"
    engines = {"made": f"{run} snakemake --cores 1 --sdm apptainer", "said": f"{run} cwltool --singularity tool.cwl"}
    for command in engines.values():
        assert b"`xos up --containers`" in site.sh(command, timeout_s=200).stderr
    switch(site, "n2", "--containers")
    for result, command in engines.items():
        site.out(command, timeout_s=200)
        assert site.home("n1", result).read_text() == "of the image\n"
    rows = json.loads(site.sh("xos doctor --json", user=None, node="n2").stdout)
    assert [row["state"] for row in rows if row["name"] == "containers"] == ["ok"]


@pytest.mark.soak(case="container-engines")
def test_a_checkpoint_outlives_the_switch_but_its_permission_does_not(owners):
    switch(owners, "n2", "--containers")
    script = "unshare -U echo ready; until test -e go3; do sleep 0.1; done; unshare -U true || echo refused"
    job = owners.out(f"xos sub --node n2 --cwd home -- sh -c '{script}'").strip()
    until(lambda: b"ready" in owners.sh(f"xos logs {job}").stdout, "the job runs")
    checkpoint = owners.out(f"xos checkpoint {job}").split()[0]
    owners.sh(f"xos kill -9 {job}; xos wait {job}; touch ~/go3")
    switch(owners, "n2", "--no-containers")
    said = owners.out(f"job=$(xos restart {checkpoint}) && xos wait $job && xos logs $job 2>&1")
    assert "cannot run containers on node" in said
    assert "refused" in said
