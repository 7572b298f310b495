"""Jobs in software images, from a real registry on n1's loopback. The lab is this file's own, since nodes keep their image process."""

from __future__ import annotations

import contextlib
import json
import os
import random
import subprocess
from pathlib import Path

import pytest

from kits import images
from kits.grid import Shell, own_lab, until
from kits.images import file, folder, layer, link

pytestmark = [pytest.mark.root, pytest.mark.story]

PLACE = "/var/tmp/images"
REF = "127.0.0.1:5000/lab/tools:1"
STATE = "/var/lib/xtreemos/node/images/demo"
STORE = "/xos/demo/images-alice"
DATA = {name: random.Random(name).randbytes(3 << 20) for name in ("unread", "first", "second", "third", "fourth")}
SUMS = {name: subprocess.run(["cksum"], input=data, capture_output=True, check=True).stdout.decode() for name, data in DATA.items()}


def base() -> bytes:
    python = Path(os.path.realpath("/usr/bin/python3")).name
    library = Path("/usr/lib", python)
    modules = [library / "os.py", *(library / "encodings" / f"{name}.py" for name in ("__init__", "aliases", "utf_8", "ascii"))]
    return layer([
        *images.programs("dash", "cat", "cksum", "id", "ls", "mkdir", "python3"),
        *(file(str(path), path.read_bytes()) for path in modules),
        file("/usr/lib/python3/dist-packages/mypkg.py", b"print('of the image')"),
        link("bin", "usr/bin"), link("usr/bin/sh", "dash"),
    ])  # fmt: skip


def top(version: str) -> bytes:
    return layer([
        folder("root", 0o700), file("root/bin/only-here", f'#!/bin/sh\necho {version} "$@"\n'.encode(), 0o700),
        file("top.txt", b"top\n"), folder("srv/work"), link("etc/passwd", "/nowhere"),
        link("home", f"{PLACE}/outside"), link("xos", f"{PLACE}/outside"), link("var/tmp", f"{PLACE}/outside"),
        *(file(f"data/{name}", data) for name, data in DATA.items()),
    ])  # fmt: skip


@pytest.fixture(scope="module")
def grid():
    skopeo = images.tool("skopeo")
    with own_lab(f"t5-{os.getpid()}-images", "--nodes", "2", "--core", "1") as lab:
        place, lower = lab.file("n1", PLACE), base()
        for node in ("n1", "n2"):
            lab.file(node, f"{PLACE}/outside").mkdir(parents=True)
        config = {"Env": ["PATH=/root/bin:/usr/bin", "WHO=image", "HOME=/root"], "Entrypoint": ["only-here"], "Cmd": ["by default"]}
        images.write_layout(place / "oci", "1", [lower, top("one")], **config)
        images.write_layout(place / "oci", "foreign", [layer([file("x")])], arch="s390x")
        with images.registry(lab, PLACE):
            lab.out(f"{skopeo} --insecure-policy copy -q --dest-tls-verify=false oci:{PLACE}/oci:1 docker://{REF}", user=None)
            yield lab


@pytest.fixture(scope="module")
def tools(grid):
    """The lab, with the image under the name `tools`."""
    grid.out(f"xos image add oci:{PLACE}/oci:1 tools")
    return grid


def failure(grid, script: str, **how) -> str:
    done = grid.sh(script, **how)
    assert done.returncode, done
    return done.stderr.decode()


def cached(grid, node: str = "n2") -> dict[str, int]:
    sizes = {}
    for path in grid.file(node, f"{STATE}/cache").glob("*/*"):
        with contextlib.suppress(FileNotFoundError):  # the cache has just dropped it
            sizes[path.name] = path.stat().st_size
    return sizes


def start_waiting(grid, script: str) -> subprocess.Popen[str]:
    """Start a job in the image on n2. It runs `script` when it gets a line."""
    argv = grid.inside(
        "n1", "xos", "run", "--node=n2", "--image=tools", "--cwd=/", "sh", "-c", f"echo up; read _; {script}", user="alice"
    )
    job = subprocess.Popen(argv, env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert job.stdout.readline() == "up\n"
    return job


def go(job: subprocess.Popen[str]) -> None:
    job.stdin.write("\n")
    job.stdin.flush()


def test_a_node_starts_nothing_before_its_first_job_with_an_image(tools):
    assert tools.out("xos run --node n1 echo plain") == "plain\n"
    if not tools.file("n1", STATE).exists():  # else another test was first
        assert not tools.pid("n1", "images.demo")
        assert "xos-images" not in tools.out("cat /proc/mounts", user=None)
    assert tools.out("xos run --node n1 --image tools") == "one by default\n"
    assert tools.pid("n1", "images.demo")
    assert tools.out("xos run --node n1 --image tools sh -c 'sync && command -v sync'") == "/run/xos/app/overrides/sync\n"


def test_an_array_and_concurrent_imports_ask_the_registry_once(grid):
    script = f"""
        xos image add --if-missing {REF} >/dev/null & other=$!
        jobs=$(xos sub --image {REF} --count 20 -o out/%a sh -c 'only-here $XOS_INDEX') && wait $other && xos wait $jobs >&2
        cat out/0 out/19"""
    assert grid.out(script) == "one 0\none 19\n"
    log = grid.file("n1", f"{PLACE}/registry.log").read_text()
    assert log.count('"GET /v2/lab/tools/manifests/1 ') == 1
    assert REF in [row["name"] for row in json.loads(grid.out("xos image list --json"))]


def test_a_node_fetches_only_what_is_read_and_the_second_job_nothing(tools):
    assert tools.out("r --image tools sh -c 'cksum </data/first'") == SUMS["first"]
    before = cached(tools)
    unread = (
        subprocess.run(["sha256sum"], input=DATA["unread"][: 1 << 20], capture_output=True, check=True).stdout.split()[0].decode()
    )
    assert unread not in before
    assert sum(size == 1 << 20 for size in before.values()) >= 3
    closed = f"chmod 0 {STORE}/packs; trap 'chmod 755 {STORE}/packs' EXIT"
    assert tools.out(f"{closed}; r --image tools sh -c 'cksum </data/first'") == SUMS["first"]


def test_the_images_software_and_variables_override_the_callers(tools):
    site = tools.out("/usr/bin/python3 -m site --user-site || true").strip()
    script = f"""
        mkdir -p {site} work; cd work; echo "print('of the home')" | tee {site}/mypkg.py ~/mypkg.py >/dev/null
        export WHO=caller OWN=caller PYTHONPATH=~ CONDA_PREFIX=/opt/conda XOS_IMAGE=tools
        r python3 -c 'import mypkg'
        r sh -c 'only-here $WHO $OWN $CONDA_PREFIX $PWD $HOME; id -un; cat /top.txt; xos run only-here child; xos run --image node ls /top.txt'
        r --env WHO=option --cwd /srv/work sh -c 'echo $WHO $PWD'
        r --image node /usr/bin/python3 -c 'import mypkg'"""
    home = "/home/alice.demo"
    expected = [
        "of the image",
        f"one image caller {home}/work {home}",
        "alice",
        "top",
        "one child",
        "option /srv/work",
        "of the home",
    ]
    assert tools.out(script).splitlines() == expected


def test_an_image_is_read_only_and_root_follows_none_of_its_links(tools):
    done = tools.sh(
        "r --image tools sh -c 'echo a >/tmp/a; echo b >/var/tmp/b; echo c >~/c; cat /tmp/a /var/tmp/b ~/c; ls /xos; echo >/root/d'"
    )
    assert (done.stdout, done.returncode) == (b"a\nb\nc\ndemo\n", 2)
    assert b"Read-only file system" in done.stderr
    assert not list(tools.file("n2", f"{PLACE}/outside").iterdir())


def test_what_cannot_run_is_refused_at_submission(tools):
    script = f"""
        for command in run sub; do xos $command --image oci:{PLACE}/oci:foreign true; xos $command --image tolls true; done
        xos sub --image tools --files home:rw true; xos run --image {REF}9 true"""
    lines = failure(tools, script).splitlines()
    foreign = f"is for s390x, and the nodes are {os.uname().machine}"
    expected = [
        foreign,
        "no image tolls",
        foreign,
        "no image tolls",
        "add images-alice:ro",
        "manifest unknown",
    ]
    assert len(lines) == len(expected), lines
    assert all(words in line for words, line in zip(expected, lines, strict=True)), lines


def test_an_import_that_fills_its_temporary_directory_names_it_and_leaves_nothing(tools):
    small = f"{PLACE}/small"
    tools.out(f"mkdir {small} && mount -t tmpfs -o size=1m,mode=1777 tmpfs {small}", user=None)
    lines = failure(tools, f"TMPDIR={small} xos image add oci:{PLACE}/oci:1 large").splitlines()
    assert len(lines) == 1
    assert f"{small} is full" in lines[0]
    assert not list(tools.file("n1", small).iterdir())
    assert "large" not in tools.out("xos image list")


def test_a_changed_archive_is_imported_again_with_progress_and_can_be_removed(tools):
    place, shell = tools.file("n1", PLACE), Shell(tools)
    try:
        for version, kind in enumerate(("docker-archive", "docker-archive", "oci-archive")):
            images.write_layout(place / "small-oci", "1", [layer([*images.programs("cat"), file("v", b"version %d\n" % version)])])
            (place / "image.tar").unlink(missing_ok=True)
            tools.out(
                f"{images.tool('skopeo')} --insecure-policy copy -q oci:{PLACE}/small-oci:1 {kind}:{PLACE}/image.tar", user=None
            )
            said = shell.do(f"xos run --node n2 --image {kind}:{PLACE}/image.tar cat /v")
            assert f"xos: fetching {kind}:" in said
            assert f"version {version}" in said
    finally:
        shell.end()
    counts = tools.out(
        f"cd {PLACE}; ls {STORE}/packs | wc -l; xos image remove --now --force oci-archive:image.tar; ls {STORE}/packs | wc -l"
    ).split()
    assert int(counts[1]) == int(counts[0]) - 1


def test_an_image_without_a_shell_has_output_files_and_health_checks(grid):
    images.write_layout(grid.file("n1", PLACE) / "bare", "1", [layer(images.programs("printenv", "sleep", "touch"))])
    script = f"""
        set -e; xos image add oci:{PLACE}/bare:1 bare >&2; export XOS_IMAGE=bare
        xos wait $(xos sub --count 2 -o bare/%a printenv XOS_INDEX) $(xos sub --nodes 2 --each -o bare/parts printenv XOS_PARTS) >&2
        job=$(xos sub --always --check 'touch bare/well' --check-every 1s sleep 1000)
        until [ -e bare/well ]; do sleep 0.1; done; xos kill $job; xos wait $job >&2 || cat bare/*"""
    assert grid.out(script).split() == ["0", "1", "2", "2"]
    assert "needs /bin/sh" in failure(grid, "xos sub --image bare --always --check 'a | b' sleep 1000")


def test_the_image_of_a_running_job_is_not_deleted(tools):
    with start_waiting(tools, "only-here still") as job:
        assert "add --force" in failure(tools, "xos image remove --now tools")
        assert job.communicate("\n")[0] == "one still\n"


def test_a_sif_file_runs_with_the_variables_of_its_scripts(grid):
    scripts = {
        "env/10-docker2singularity.sh": b'#!/bin/sh\nexport PATH="/usr/bin"\nexport WHO="${WHO:-"image"}"',
        "env/90-environment.sh": b". /opt/activate\n",
        "runscript": b'#!/bin/sh\necho "run by $WHO"\n',
    }
    entries = [
        *images.programs("dash", "cat"), link("bin", "usr/bin"), link("usr/bin/sh", "dash"),
        *(file(f".singularity.d/{name}", text, 0o755) for name, text in scripts.items()),
        file("opt/activate", b"echo activated; export PATH=/opt/bin:$PATH LEVEL=1 HOME=/root\n"),
        file("opt/bin/solve", b'#!/bin/sh\necho "$LEVEL $1 $HOME $(xos whoami)"\n', 0o755),
    ]  # fmt: skip
    images.write_sif(grid.file("n1", f"{PLACE}/a.sif"), entries)
    home, run = grid.out("echo $HOME").strip(), f"xos run --node n2 --image {PLACE}/a.sif"
    assert grid.out(f"WHO=caller {run}; {run} --env WHO=user") == "run by image\nrun by user\n"
    assert grid.out(f"{run} solve '$a b'").startswith(f"1 $a b {home} alice")
    assert grid.out(f"{run} --env LEVEL=2 solve x").startswith("2 x ")
    grid.out(f"xos wait $(xos sub --count 2 --image {PLACE}/a.sif solve x)")
    assert "cannot fetch sif:" in failure(grid, "echo text >/var/tmp/bad.sif; xos image add /var/tmp/bad.sif")


def test_a_job_survives_a_killed_image_process_an_absent_store_and_a_full_cache(tools):
    tools.out("xos up --images 1M", user=None, node="n2")
    until(lambda: sum(cached(tools).values()) <= 1 << 20, "the cache shrinks")
    log = tools.file("n2", "/var/log/xtreemos/images.demo.log")
    with start_waiting(tools, "cksum </data/second; cksum </data/third") as job:
        tools.out(f"mv {STORE}/packs {STORE}/kept && mkdir -m 0 {STORE}/packs")
        go(job)
        until(lambda: "does not answer" in log.read_text(), "the read waits")
        until(lambda: "waits for the volume of its image" in tools.out("xos ps"), "the listing says so")
        killed = tools.pid("n2", "images.demo")
        tools.out(f"kill -9 {killed}; rm -r {STATE}/cache", user=None, node="n2")
        until(lambda: tools.pid("n2", "images.demo") not in (0, killed), "the next image process runs")
        tools.out(f"mv -T {STORE}/kept {STORE}/packs")
        assert (job.communicate(timeout=60)[0], job.returncode) == (SUMS["second"] + SUMS["third"], 0)
    assert sum(cached(tools).values()) <= 1 << 20
    tools.out("xos up --images auto", user=None, node="n2")


def test_a_job_in_an_image_is_joined_by_into(tools):
    job = tools.out("xos sub --node n2 --image tools python3 -c 'import time; time.sleep(600)'").strip()
    until(lambda: tools.row(job).get("state") == "running", "the job runs")
    assert tools.out(f"xos run --into {job} only-here beside") == "one beside\n"
    tools.out(f"xos kill -9 {job}")
    assert tools.out("xos run --nodes 2 --each --image tools only-here part").count("one part") == 2


def test_a_member_gets_no_piece_of_anothers_image_from_the_cache_or_the_store(tools):
    """Bob has a copy of the catalog, and so knows every hash, but he has empty packs."""
    digest = next(row["digest"] for row in json.loads(tools.out("xos image list --json")) if row["name"] == "tools")
    assert tools.out("r --image tools only-here") == "one\n"
    assert "Permission denied" in failure(tools, f"ls {STORE}", user="bob")
    script = f"""
        xos image add oci:{PLACE}/oci:1 tools | grep -q {digest} || exit 0
        for pack in /xos/demo/images-bob/packs/*; do : >$pack; done
        r --image tools only-here"""
    assert "Input/output error" in failure(tools, script, user="bob")
    assert tools.out(f"xos image add oci:{PLACE}/oci:1 tools >&2; r --image tools only-here", user="bob") == "one\n"


def test_a_machine_without_the_grids_files_uses_stored_images(tools):
    """Root of n1 has no account of the grid, like the user of a laptop."""
    script = f"""
        export XOS_AGENT_DIR=/tmp/laptop XOS_CWD=home; xos login --password-stdin alice@demo >&2; trap 'xos logout >&2' EXIT
        r --image tools; r --image tolls true 2>&1; r --image oci:{PLACE}/oci:1 true 2>&1"""
    passwords = json.loads((Path.home() / ".local/state/xtreemos/lab" / tools.name / "users.json").read_text())
    lines = tools.sh(script, user=None, stdin=f"{passwords['alice']}\n".encode()).stdout.decode().splitlines()
    assert lines[0] == "one by default"
    assert "no image tolls" in lines[1]
    assert "log in to a node" in lines[2]


@pytest.mark.soak
def test_flows_batch_scripts_futures_and_the_shell_run_in_an_image(grid):
    names = "bash dash cat ls env mkdir mktemp touch find sync mv ln rm readlink hostname date sleep tr sed grep python3"
    library = Path("/usr/lib", Path(os.path.realpath("/usr/bin/python3")).name)
    modules = [file(str(path), path.read_bytes()) for pattern in ("*.py", "*.so") for path in library.rglob(pattern)]
    lower = layer([*images.programs(*names.split()), *modules, link("bin", "usr/bin"), link("usr/bin/sh", "dash")])
    for tag in ("a", "b"):
        images.write_layout(
            grid.file("n1", f"{PLACE}/full"), tag, [lower, layer([file("usr/bin/tag", f"#!/bin/sh\necho {tag}".encode(), 0o755)])]
        )
    function = (
        "import os, xtreemos.futures as f; print(f.Grid(1, image='full').submit(lambda: os.popen('tag').read()).result(), end='')"
    )
    script = f"""
        mkdir ways; cd ways; printf 'image = "full"\\n[one]\\nrun = "tag >made"\\nmakes = ["made"]\\n' >flow.toml
        for tag in a b; do xos image add oci:{PLACE}/full:$tag full >&2; xos flow flow.toml >&2; cat made; done
        xos batch slurm sbatch -W -o out --container-image=full --wrap 'srun tag' >&2; cat out
        xos batch slurm srun --container-image=full tag
        {grid.python} -c "{function}"
        mkdir -p ~/.config/xtreemos; echo 'far tag --image full' >~/.config/xtreemos/catalogue; xos shell -c tag"""
    assert grid.out(script, timeout_s=110).split() == ["a", "b", "b", "b", "b", "b"]


def test_a_missing_variant_is_refused_and_a_missing_program_is_blamed_on_the_image(tools):
    assert "no variant for arm64, only for s390x" in failure(tools, f"xos image add --arch arm64 oci:{PLACE}/oci:foreign arm")
    assert "in image tools on node n2" in failure(tools, "xos run --node n2 --image tools -- nosuch")
    assert "in image tools on node" in tools.out("job=$(xos sub --image tools -- nosuch); xos wait $job; xos stat $job; true")
    assert "--image tools  (XOS_IMAGE" in tools.out("XOS_IMAGE=tools xos run --why -- nosuch")


def test_an_owner_admits_only_named_images(tools):
    digest = next(row["digest"] for row in json.loads(tools.out("xos image list --json")) if row["name"] == "tools")
    rules = tools.file("n2", "/var/lib/xtreemos/node/policy.cedar")
    try:
        rules.write_text(f'forbid (principal, action == Action::"run", resource) unless {{ context.image == "{digest}" }};')
        assert tools.out("r --image tools only-here") == "one\n"
        assert tools.sh("r true").returncode == 77
    finally:
        rules.unlink()


@pytest.mark.soak
def test_an_owner_admits_no_images(tools):
    tools.out("xos up --images none", user=None, node="n2")
    try:
        assert "images" in failure(tools, "r --image tools only-here")
    finally:
        tools.out("xos up --images auto", user=None, node="n2")
