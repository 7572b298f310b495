"""`xos flow` over real files and shells. A stand-in for the VO runs each job at once, and the latest submission that may start first."""

import asyncio
import os
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.api import Submitted
from xtreemos.aem.agent.commands import flow as flow_command
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.submission import outage
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.detached.model import NoManager
from xtreemos.aem.detached_options import FlowStep
from xtreemos.aem.flow import command, confined, disk, file, released, script, wrapper
from xtreemos.aem.jobspec import ARGV_BYTES_MAX
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError
from xtreemos.foundation.documents import BadDocument
from xtreemos.names import task_id, task_index
from xtreemos.transfer.copies.tree import TICK_NS


class Bench:
    """The job API and the invocation of `xos flow`, for a folder that is the user's home."""

    user, vo, terminal, copier = "alice", "demo", False, None
    has_silent_site = False

    def __init__(self, home: Path):
        self.home, self.rows, self.waiting, self.ran, self.warnings, self.seq = home, {}, [], [], [], 0
        self.hello = Hello(argv=(), cwd=bytes(home), env=(f"PATH={home}/bin:/usr/bin:/bin".encode(),))

    def sh(self, text):
        self.tick()
        subprocess.run(["sh", "-ec", text], cwd=self.home, check=True)
        self.tick()

    def tick(self):
        """Wait until the file system's clock, which moves in steps, has moved."""
        probe = self.home.parent / "probe"
        probe.touch()
        before = probe.stat().st_mtime_ns
        while probe.stat().st_mtime_ns == before:
            probe.touch()

    def run(self, text=None, code=0, options=()):
        """Run the flow, and return the tasks that ran."""
        if text is not None:
            (self.home.parent / "f.toml").write_text(f'cwd = "{self.home}"\n{text}')
        self.ran, self.warnings = [], []
        flow = command.FlowCommand(self, self)
        flow._home = str(self.home)
        assert asyncio.run(flow.run(flow_command.parser().parse_args([*options, "../f.toml"]))) == code, self.warnings
        return " ".join(sorted(self.ran))

    async def with_image(self, chosen, _hello, **_how):
        return chosen

    def describe(self, chosen, hello):
        return describe(chosen, hello, self.vo, self.user, detached=True)

    async def job_of(self, chosen, hello):
        return self.describe(chosen, hello)

    def secrets_warning(self, _spec, _hello):
        return ""

    async def check(self, _spec):
        return

    async def check_forgotten(self, _key):
        if self.has_silent_site:
            raise NoManager("a site does not answer")

    async def excluded_origin(self, _key, _spec):
        return ""

    async def notices(self, *_words, warn):
        return []

    def outage_wait(self, warn):
        return outage.OutageWait(None, warn)

    async def submit_specs(self, specs, _wait):
        for spec in specs:
            self.seq += 1
            self.waiting += [(self.seq, spec.task(job)) for job in spec.tasks()]
        return Submitted([])

    async def flow(self, _key, **_how):
        while self.waiting:
            live = {spec.job for _, spec in self.waiting}
            self._run(*self.waiting.pop(max(at for at, (_, spec) in enumerate(self.waiting) if live.isdisjoint(spec.course.after))))
        return list(self.rows.values())

    def _run(self, seq, spec):
        step, index = spec.course.step, task_index(spec.job)
        self.tick()
        began = time.time()
        env = {**spec.env, "HOME": str(self.home), "XOS_JOB": spec.job}
        done = subprocess.run(spec.argv, cwd=spec.cwd, env=env, stdin=subprocess.DEVNULL, check=False)
        record = {"code": done.returncode, "ended_at": time.time()}
        self.rows[step.name, index] = JobStatus(job=spec.job, state="ended", exit=record, step=step, seq=seq, started_at=began)
        self.ran.append(f"{step.name}{index or ''}")
        # If the mark has no end, the flow adds the whole run time and a clock tick to the mark's time.
        assumed_end_at = record["ended_at"] + (record["ended_at"] - began) + TICK_NS / 1e9
        while (self.home.parent / "probe").stat().st_mtime < assumed_end_at:
            self.tick()

    async def write(self, _text):
        return

    async def warn(self, text):
        self.warnings.append(text)


@pytest.fixture
def bench(tmp_path, monkeypatch):
    home = tmp_path.resolve() / "home"
    home.mkdir()
    monkeypatch.setattr(command, "is_everywhere", lambda path, _user, _vo: f"{path}/".startswith(f"{home}/"))
    monkeypatch.setattr(command.stat, "failure_line", lambda _api, _row, called: asyncio.sleep(0, f"{called} failed"))
    return Bench(home)


@pytest.mark.parametrize("call", ["flow", "job_of", "check"])
def test_a_flow_is_submitted_when_the_manager_is_back(bench, monkeypatch, call):
    monkeypatch.setattr(outage, "RETRY_S", 0)
    usual, errors = getattr(bench, call), [NoManager("no manager answers")]

    async def fail_once(*given, **how):
        if errors:
            raise errors.pop()
        return await usual(*given, **how)

    setattr(bench, call, fail_once)
    assert (bench.run("[a]\nrun = 'true'"), bench.warnings) == ("a", ["no manager answers; waiting up to 10 min"])


def test_a_flow_that_has_left_marks_does_not_start_anew_while_a_site_is_silent(bench):
    bench.has_silent_site = True
    assert (bench.run("[a]\nrun = 'true'"), bench.run()) == ("a", "")
    bench.rows.clear()
    with pytest.raises(NoManager):
        bench.run()
    assert (bench.waiting, bench.run(options=["--all"])) == ([], "a")


@pytest.fixture
def laptop(bench, monkeypatch):
    """The bench on a machine that does not mount the home."""
    monkeypatch.setattr(command, "os", SimpleNamespace(path=os.path, lstat=lambda _path: os.lstat("/nonexistent")))
    return bench


def test_a_machine_without_the_home_looks_at_the_files_through_the_grid(laptop, tmp_path):
    laptop.copier = SimpleNamespace(
        plan=lambda *_args, **_how: asyncio.sleep(0),
        check_folder=lambda _spec, _hello: None,
        look=lambda _key, work: asyncio.to_thread(work, os),
    )
    laptop.sh("echo 'touch out' >job.sh; touch in")
    steps = "[a]\nrun = 'sh job.sh'\nmakes = 'out'\n[b]\nrun = 'true'\nreads = 'in'\n"
    assert (laptop.run(steps), laptop.run(), laptop.warnings) == ("a b", "", [])
    for change in ("echo true >>job.sh", "rm out"):
        laptop.sh(change)
        assert laptop.run() == "a"
    steps += f"[c]\nrun = 'true'\nreads = '{tmp_path}/on-some-nodes'"
    assert (laptop.run(steps), laptop.run()) == ("c", "c")


def test_a_step_whose_files_cannot_be_seen_is_skipped_only_to_resume_a_flow(laptop):
    assert laptop.run("[a]\nrun = 'touch out'\nmakes = 'out'\n[b]\nrun = 'test -e go'\nneeds = 'a'", 1) == "a b"
    laptop.sh("touch go")
    assert laptop.run() == "b"
    with pytest.raises(UsageError, match="whether step a is still up to date"):
        laptop.run()
    assert (laptop.run(options=["--watch"]), laptop.run(options=["--all"])) == ("", "a b")


@pytest.mark.parametrize(
    ("reads", "unsent", "code"),
    [
        ("d/x", "d/x", 1), ("d", "d/e/new", 1), ("d/*", "d/new", 1), ("**/x", "e/f/x", 1), ("links", "d/new", 1), ("d", "job.sh", 1),
        ("d/x", "d/xy", 0), ("d", "d0", 0), ("**/x", "d/y", 0), ("d", "d/__pycache__/x", 0),
    ],
)  # fmt: skip
def test_an_edit_that_the_copy_lacks_makes_only_its_readers_due(bench, monkeypatch, reads, unsent, code):
    bench.sh("mkdir d links; touch d/x job.sh; ln -s ../d links/d")
    site = command.survey.Site
    monkeypatch.setattr(command.survey, "Site", lambda *args: site(*args[:-1], {f"{bench.home}/{unsent}": unsent}))
    bench.run(f"[a]\nrun = 'sh job.sh'\nreads = '{reads}'", code)
    assert [line.split()[0] for line in bench.warnings] == [unsent] * code


def two_steps(makes, reads):
    """The reader comes first in the file, and an old output exists."""
    return f"[n]\nrun = 'cat o/x > y'\nreads = '{reads}'\n[m]\nrun = 'echo new | tee o/x >/dev/null'\nmakes = '{makes}'"


@pytest.mark.parametrize(
    ("makes", "reads"),
    [
        ("o/x", "o/x"), ("o", "o/x"), ("o/x", "o/"), ("o/x", "{home}/o/x"), ("~/o/x", "../home/o/./x"), ("o/x", "$HOME/link/x"),
        ("link", "o/x"), ("o/x", "deep/../x"), ("o/x", "o/*"), ("o/x*", "*/x"), ("o/?", "o/x"), ("o/x", "**/[xz]"), ("o/x", "links"),
        ("o/x", "."),
    ],
)  # fmt: skip
def test_a_reader_follows_the_maker_and_a_correction_by_hand_however_the_path_is_spelt(bench, makes, reads):
    bench.sh("mkdir -p o/sub links; echo old > o/x; ln -s o link; ln -s o/sub deep; ln -s ../o/x links/x")
    assert bench.run(two_steps(makes, reads.format(home=bench.home))) == "m n"
    assert ((bench.home / "y").read_text(), bench.run()) == ("new\n", "")
    bench.sh("echo fix > o/x")
    assert (bench.run(), (bench.home / "y").read_text(), bench.run()) == ("n", "fix\n", "")


@pytest.mark.parametrize("change", ["mv older o/x", "cp -p older o/x", "rm o/z", "touch o/more"])
def test_a_made_folder_is_changed_without_a_newer_file(bench, change):
    bench.sh("echo old > older")
    assert bench.run("[m]\nrun = 'mkdir -p o; touch o/x o/z'\nmakes = 'o'\n[n]\nrun = 'ls o'\nreads = 'o'") == "m n"
    bench.sh(change)
    assert (bench.run(), bench.run()) == ("n", "")


@pytest.mark.parametrize("reads", ["data", "data/*", "data/**/*.csv", "now"])
def test_each_change_below_a_source_folder_or_pattern_counts(bench, reads):
    bench.sh(
        "mkdir -p data/s; echo 1 > data/s/a.csv; echo 1 > data/s/b.csv; echo 2 > twin; touch -r data/s/a.csv twin; ln -s data now"
    )
    assert bench.run(f"[a]\nrun = 'true'\nreads = '{reads}'") == "a"
    for change in ("mv twin data/s/a.csv", "echo 3 > data/s/a.csv", "touch data/s/c.csv", "rm data/s/b.csv"):
        bench.sh(change)
        assert bench.run() == "a", change
    bench.sh("mkdir data/s/__pycache__; touch data/s/__pycache__/x.csv; chmod g+w data/s/a.csv")
    assert bench.run() == ""


@pytest.mark.parametrize(
    "run", ["'./fit'", "['./fit', 'a']", "'sh fit'", "'cd bin && A=1 nice -n 5 ../fit | cat'", "'tool'", "'cat < fit'", "'. ~/fit'"]
)
def test_a_step_runs_again_when_its_program_has_changed(bench, run):
    bench.sh("echo '#!/bin/sh' > fit; chmod +x fit; mkdir bin; ln -s ../fit bin/tool")
    assert (bench.run(f"[a]\nrun = {run}\n[b]\nrun = 'true'\nneeds = 'a'"), bench.run()) == ("a b", "")
    bench.sh("echo '# better' >> fit")
    assert (bench.run(), bench.run()) == ("a b", "")


@pytest.mark.parametrize(
    ("run", "names"),
    [
        ("python3 -u -W ignore fit.py data.py", ["python3", "fit.py"]),
        ("mpirun -n 4 --mca a b v/bin/python -m a.b", ["v/bin/python", "a/b.py", "a/b/**/*.py"]),
        ("x=$(Rscript --vanilla 'my fit.R') # ./no", ["Rscript", "my fit.R"]),
        ("cat <<EOF 2>&1\n./no isn't\nEOF\nif ./yes; then java -jar a.jar; fi", ["cat", "./yes", "java", "a.jar", "fi"]),
        ("python3 -c 'fit.py'; awk -f s.awk x", ["python3", "awk", "s.awk"]),
        ("(cd a; ./x); ./y", ["cd", "a/./x", "./y"]),
        ("cd a; cd b; cd -; ./x; cd; ./y", ["cd", "cd", "cd", "a/./x", "cd", "~/./y"]),
        ("pushd a; ./x; popd; ./y", ["pushd", "a/./x", "popd", "./y"]),
        ("python3 -I fit.py; perl -p s.pl; julia --threads auto s.jl", ["python3", "fit.py", "perl", "s.pl", "julia", "s.jl"]),
        ('echo "best: $(./fit 1)" > x', ["echo", "./fit"]),
        ("timeout 9 bash -ec './fit 1'", ["bash", "./fit"]),
        (["sh", "-c", "./fit > x"], ["sh", "./fit"]),
    ],
)
def test_the_programs_of_a_script_are_found(run, names):
    assert [used.name for used in script.revealed(run).uses] == names


@pytest.mark.parametrize(
    "steps",
    [
        "[a]\nrun = 'cp /bin/true fit; chmod +x fit; ./fit'",
        "[a]\nrun = 'cp /bin/true fit'\n[b]\nrun = './fit'\nneeds = 'a'",
        "[a]\nrun = 'ln -sf given link'\nreads = 'given'\nmakes = 'link'\n[b]\nrun = 'cat link'\nreads = ['link', 'given']",
        "[a]\nrun = 'touch db'\nmakes = 'db'\n[b]\nrun = 'echo 1 >> db'\nreads = 'db'",
        "[a]\nrun = 'touch db'\nmakes = 'db'\n[b]\nrun = 'touch db'\nreads = 'db'\nmakes = 'db'\n[c]\nrun = 'true'\nreads = 'db'",
        "[a]\nrun = 'touch x'\nreads = '.'\nmakes = 'x'\n[b]\nrun = 'touch y'\nreads = 'x'\nmakes = 'y'",
        "[a]\nrun = 'touch -d tomorrow x'\nmakes = 'x'\n[b]\nrun = 'chmod +x x; touch y'\nreads = 'x'\nmakes = 'y'",
    ],
)
def test_what_the_flow_itself_writes_makes_no_step_due(bench, steps):
    bench.sh("touch given")
    assert (bool(bench.run(steps)), bench.run()) == (True, "")


@pytest.mark.parametrize("name", ["given", "made", "fit"])
def test_a_file_that_changes_while_its_reader_runs_leaves_the_flow_due(bench, name):
    wait = "until [ p -nt given ] && [ p -nt fit -a p -nt q ]; do touch p; done"
    bench.sh(f"echo 'if rm once; then touch q; {wait}; touch {name}; fi 2>/dev/null' > fit; touch given once")
    text = "[a]\nrun = 'touch made'\nmakes = 'made'\n[b]\nrun = 'sh fit'\nreads = ['given', 'made']\n[c]\nrun = 'true'\nneeds = 'b'"
    assert bench.run(text, code=1) == "a b c"
    assert [line.partition(":")[0] for line in bench.warnings] == [f"{name} has changed since step b began"]
    assert (bench.run(), bench.run()) == ("b c", "")


@pytest.mark.parametrize("mention", ["$SEED", "${SEED:-1}", "${#SEED}", "$((2 * (1 + SEED)))"])
def test_a_variable_that_the_script_mentions_is_an_input(bench, mention):
    assert bench.run(f"[a]\nrun = 'echo {mention}'\n[b]\nrun = 'true'") == "a b"
    bench.hello = Hello(argv=(), cwd=bench.hello.cwd, env=(*bench.hello.env, b"SEED=2", b"OTHER=1"))
    assert (bench.run(), bench.run()) == ("a", "")


@pytest.mark.parametrize(("singly_max", "after_change"), [(200, "a1 all b1"), (1, "a a1 all b b1")])
def test_raising_count_runs_only_the_new_tasks(bench, monkeypatch, singly_max, after_change):
    monkeypatch.setattr(command, "SINGLY_MAX", singly_max)
    text = """count = {}
        a = {{ run = "cp in$XOS_INDEX a$XOS_INDEX", reads = "in$XOS_INDEX", makes = "a$XOS_INDEX" }}
        b = {{ run = "cp a$XOS_INDEX b$XOS_INDEX", reads = "a$XOS_INDEX", makes = "b$XOS_INDEX" }}
        all = {{ run = "cat b*", needs = "b", count = 1 }}"""
    bench.sh("touch in0 in1 in2")
    assert (bench.run(text.format(2)), bench.run(text.format(3))) == ("a a1 all b b1", "a2 all b2")
    bench.sh("echo 1 > in1")
    assert (bench.run(), bench.run(text.format(2))) == (after_change, "all")
    with pytest.raises(BadDocument, match="step a reads in3, which is not there"):
        bench.run(text.format(4))


RELEASED = "[a]\nrun = 'cp given \"x $XOS_INDEX\"'\nreads = 'given'\nmakes = 'x $XOS_INDEX'\ncount = 2\n[b]\nrun = ['cat', 'x 0']\nreads = './x 0'"


def test_the_digests_of_the_release_are_known(tmp_path):
    """The values come from `plan.digest` of release 0.2."""
    (tmp_path / "given").write_text("1")
    os.utime(tmp_path / "given", ns=(5, 5))
    flow = file.read(RELEASED.encode(), "f")
    digests = [
        released.digest(step, step.chosen.count, released.outputs(flow), str(tmp_path), disk.Disk({})) for step in flow.steps
    ]
    assert digests == ["29afb92b8dfc9f64", "358bbd44450b3a37"]


def show_in_console(bench, monkeypatch, text):
    monkeypatch.setattr(confined, "is_everywhere", command.is_everywhere)
    flow = command.FlowCommand(bench, bench, f'cwd = "{bench.home}"\n[a]\nrun = "true"\n{text}'.encode())
    asyncio.run(flow.run(flow_command.parser().parse_args(["--show", "f.toml"])))


def test_the_console_looks_at_no_outside_file_for_a_flow_of_the_release(bench, monkeypatch):
    digests, digest = [], released.digest
    monkeypatch.setattr(released, "digest", lambda *given: digests.append(digest(*given)))
    bench.rows["a", 0] = JobStatus(job=task_id("j" + "a" * 12, 0), state="queued", step=FlowStep("f", "a", "0" * 16))
    for change in ("true", "touch ../outside"):
        bench.sh(change)
        show_in_console(bench, monkeypatch, 'reads = "../outside"')
    assert digests[0] == digests[1] is not None


@pytest.mark.parametrize(
    "pattern", ["?/../" * 10, "?/../" * 4 + "x/" * 200, f"{'x' * 200}/../" * 19 + "?/../" * 6], ids=["wide", "deep", "long"]
)
def test_the_console_bounds_the_work_for_a_pattern(bench, monkeypatch, pattern):
    monkeypatch.setattr(confined, "ENTRIES_MAX", 100)
    bench.sh("mkdir a b")
    show_in_console(bench, monkeypatch, 'reads = "*/../*"')
    with pytest.raises(UsageError, match="more than 100 files"):
        show_in_console(bench, monkeypatch, f'reads = "{pattern}"')


def test_a_flow_of_the_release_goes_on_and_notices_changes(bench):
    bench.sh("touch given 'x 0' 'x 1'")
    flow = file.read(f'cwd = "{bench.home}"\n{RELEASED}'.encode(), "f")
    for step in flow.steps:
        told = FlowStep(
            "f", step.name, released.digest(step, step.chosen.count, released.outputs(flow), str(bench.home), disk.Disk({}))
        )
        for index in range(step.chosen.count):
            times = {"started_at": time.time(), "exit": {"code": 0, "ended_at": time.time()}}
            bench.rows[step.name, index] = JobStatus(job=task_id("j" + "a" * 12, index), state="ended", step=told, **times)
    assert (bench.run(RELEASED), bench.run(RELEASED.replace("= 2", "= 3"))) == ("", "a2")
    bench.sh("echo fix > 'x 0'")
    assert bench.run() == "b"


@pytest.mark.parametrize(
    ("run", "shell", "code"),
    [
        ("touch -- -a\\ 7 # made", "", 0),
        ("true", "", 1),
        ("false\n{made}", "", 1),
        ("true && exit 4", "", 4),
        ("./nosuch | sort; {made}", "", 127),
        ("./nosuch | sort; {made}", "bash", 127),
        ("./nosuch | sort; {made}", "zsh", 127),
        ("./nosuch | sort; {made}", "sh -e", 0),
        ("false; {made}", "sh", 1),
        ("false | sort || {made}", "", 0),
        ("source /dev/null; [ \"$(echo 'a\\tb')\" = \"$(printf 'a\\tb')\" ]; {made}", "", 0),
        ("yes | head -1 && {made}", "", 0),
        ("x=$(yes | head -1); if yes | grep -q y; then {made}; fi; yes | sed 2q", "", 0),
        ("yes | true; {made}", "", 0),
        ("seq 999999 | awk 'NR == 2 {{ exit }}'; {made}", "", 0),
        ("seq 999999 | \\\n /usr/bin/head -1; {made}", "", 0),
        ("seq 999999 | (read -r first); {made}", "", 0),
        ("seq 999999 | dd count=1; {made}", "", 0),
        ("if seq 999999 | grep --quiet 1; then {made}; fi", "", 0),
        ("false | head -1 || true; {made}", "", 0),
        ("yes | grep -q y && {made} || true", "", 0),
        ("set +e; false | head -1; {made}", "", 0),
        ("x=$(false; echo 1); {made}", "", 1),
        ("yes | head -1; n=$(cat missing | wc -l); {made}", "", 1),
        ("yes | head -1; (true; ./nosuch | cat); {made}", "", 127),
        ("f() {{ ./nosuch | head -1; }}; f; {made}", "", 127),
        ("f() {{ ./nosuch | head -1; }}; n=$(m=$(f)); {made}", "", 127),
        ("f() {{ yes | head -1; return 3; }}; g() {{ yes | head -1; false && true; }}; f || g || {made}", "", 0),
        ("set -u; n=$(seq 999999 | head -1); [ $n = 1 ]; {made}", "", 0),
        ("yes | head -1; n=$(false | head  -1 2>/dev/null || true); f() {{ false | cat ||:; }}; f; {made}", "", 0),
        ('yes | head -1; (trap "{made}" EXIT; true | cat)', "", 0),
        ("./nosuch | sort | head; {made}", "", 127),
        ("{made}; ./nosuch | head", "", 127),
        ("{made}; yes | head -1; false && true", "", 1),
        ("open('-a 7', 'w').close()", "python3", 0),
    ],
)
def test_a_step_fails_with_any_command_of_its_script_and_if_it_does_not_make_its_files(tmp_path, run, shell, code):
    words = script.shell_words(shell.split(), run.format(made="touch -- '-a 7'"))
    argv = wrapper.wrapped(words, [wrapper.Output("-a $XOS_INDEX", is_own=True)], "/proc/not/writable")
    done = subprocess.run(
        argv, cwd=tmp_path, env={"XOS_INDEX": "7", "PATH": "/usr/bin:/bin"}, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr == "xos: the step did not make -a 7\n") == (code, run == "true"), done.stderr


@pytest.mark.parametrize("run", ["'grep -v ^# B\xfcro'", '"""\nsed s/#// B\xfcro"""'])
def test_a_byte_that_is_no_utf8_behind_a_hash_in_a_command_is_refused(run):
    assert file.read(b"[a] # B\xfcro's\nrun = 'echo \"' # B\xfcro", "f").steps[0].run == 'echo "'
    with pytest.raises(BadDocument, match="this line is no UTF-8"):
        file.read(f"[a]\nrun = {run}".encode("latin-1"), "f")


@pytest.mark.parametrize(
    ("run", "found"),
    [
        ("for i in 1 2; do echo $i >> ./o${XOS_INDEX}; done; echo >> log", ["o$XOS_INDEX"]),
        ("rm -f o$XOS_INDEX; echo >> o$XOS_INDEX", []),
        ("echo > o$XOS_INDEX; echo >> o$XOS_INDEX", []),
    ],
)
def test_an_output_that_a_repetition_would_double_is_found(run, found):
    assert script.only_appended(run, ["o$XOS_INDEX"]) == found


def test_a_step_is_due_again_after_an_older_job_has_overwritten_its_output(bench):
    """The older job waits, as a checkpoint would, while a newer one makes the output."""
    bench.sh("echo old > in; mkfifo go")
    run = 'v=$(cat in); [ -z "$PAUSE" ] || { echo; read _ <go; }; echo $v > o'
    specs, submit = [], bench.submit_specs
    bench.submit_specs = lambda given, wait: specs.extend(given) or submit(given, wait)
    bench.run(f"[a]\nrun = '{run}'\nreads = 'in'\nmakes = 'o'\nkeep = '5s'\n[b]\nrun = 'cat o > n'\nreads = 'o'")
    env = {**specs[0].env, "XOS_JOB": specs[0].job, "PAUSE": "1"}
    with subprocess.Popen(specs[0].argv, cwd=bench.home, env=env, stdout=subprocess.PIPE) as older:
        try:
            older.stdout.readline()
            bench.sh("echo new > in")
            assert (bench.run(), bench.run()) == ("a b", "")
        finally:
            bench.sh("echo > go")
    assert (older.returncode, (bench.home / "o").read_text()) == (0, "old\n")
    assert (bench.run(), (bench.home / "o").read_text(), bench.run()) == ("a b", "new\n", "")


@pytest.mark.parametrize(
    ("more", "retry"),
    [
        ("count = 2", 0),
        ("", 3),
        ("count = 2\nretry = 1", 1),
        ("count = 2\nkeep = '1m'", 0),
        ("checkpoint-every = '1m'", 3),
        ("count = 2\nreads = 'o'", 3),
    ],
)
def test_tasks_that_append_to_one_output_are_not_retried_unasked(more, retry):
    assert file.read(f"[a]\nrun = 'echo >> o'\nmakes = 'o'\n{more}".encode(), "f").steps[0].chosen.retry == retry


def texts(bench, pattern):
    return [path.read_text() for path in sorted(bench.home.glob(pattern))]


def test_the_output_of_a_failed_attempt_is_set_aside_and_that_of_a_successful_one_stays(bench):
    bench.sh("echo bad > in")
    bench.run("[a]\nrun = 'tee -a o$XOS_INDEX < in; grep -qv bad in'\nreads = 'in'\nmakes = 'o$XOS_INDEX'\ncount = 2", code=1)
    bench.sh("echo 1 > in")
    assert (bench.run(), texts(bench, "o?"), texts(bench, ".xos-flow/*")) == ("a a1", ["1\n"] * 2, ["bad\n"] * 2)
    bench.sh("echo 2 > in")
    assert (bench.run(), texts(bench, "o?"), texts(bench, ".xos-flow/*")) == ("a a1", ["1\n2\n"] * 2, ["bad\n"] * 2)


def test_a_retry_starts_without_the_output_of_the_killed_attempt(tmp_path):
    run = "echo line >> o; [ -e once ] || { touch once; kill -9 $PPID; }"
    argv = wrapper.wrapped(["sh", "-c", run], [wrapper.Output("o", is_own=True)], str(tmp_path / "mark"))
    codes = [subprocess.run(argv, cwd=tmp_path, check=False).returncode for _ in range(2)]
    assert (codes, (tmp_path / "o").read_text()) == ([-9, 0], "line\n")


@pytest.mark.parametrize(
    ("before", "more"),
    [
        ("mkdir d; touch d/o", "makes = 'd/o'"),
        ("mkdir d", "makes = 'd/o'\nreads = './d/../d/o'"),
        ("mkdir d", "makes = 'd/o'\nreads = 'd'"),
        ("mkdir d", "makes = 'd/o'\ncount = 2"),
        ("mkdir d", "makes = 'd/*'"),
        ("true", "makes = 'd'"),
    ],
)
def test_what_the_step_did_not_create_or_reads_or_shares_is_never_set_aside(bench, before, more):
    bench.sh(before)
    ran = [bench.run(f"[a]\nrun = 'mkdir -p d; echo {word} >> d/o; false'\n{more}", code=1).split() for word in "xy"]
    assert texts(bench, "d/o") == ["x\n" * len(ran[0]) + "y\n" * len(ran[1])]


@pytest.mark.parametrize(
    ("more", "named"),
    [
        ("makes = 'd'", ["d"]),
        ("makes = 'd/*'", ["d/*"]),
        ("makes = 'd/$XOS_INDEX.*'\ncount = 2", ["d/0.*"]),
        ("makes = 'd/0.part'", []),
        ("makes = 'd/*.done'", []),
        ("makes = 'd'\nreads = 'd'", []),
    ],
)
def test_the_rerun_of_a_failed_step_warns_of_the_directory_or_pattern_that_keeps_its_files(bench, more, named):
    def warned():
        return [line.split()[4] for line in bench.warnings if "failed attempt" in line]

    bench.sh("mkdir d")
    run = "touch d/$XOS_INDEX.part; test -e good; touch d/$XOS_INDEX.done"
    bench.run(f"[a]\nrun = '{run}'\n{more}\n[b]\nrun = 'true'\nneeds = 'a'", code=1)
    assert warned() == []
    bench.sh("touch good")
    bench.run()
    assert warned() == named
    bench.run(options=["--all"])
    assert warned() == []


def test_a_failed_step_may_resume_from_the_files_in_its_output_directory(bench):
    bench.run("[a]\nrun = 'mkdir -p d; echo turn >> d/state; [ $(wc -l < d/state) = 2 ]'\nmakes = 'd'", code=1)
    assert (bench.run(), texts(bench, "d/state")) == ("a", ["turn\n" * 2])


@pytest.mark.parametrize("makes", ["d/o", "d", "d/*"])
def test_a_step_may_find_its_old_output_up_to_date(bench, makes):
    bench.sh("mkdir d; echo old > d/o")
    assert (bench.run(f"[a]\nrun = 'true'\nmakes = '{makes}'"), texts(bench, "d/o")) == ("a", ["old\n"])


def test_the_last_of_many_outputs_is_set_aside_too(tmp_path):
    makes = [wrapper.Output(f"o{number}", is_own=True) for number in range(101)]
    argv = wrapper.wrapped(["sh", "-c", "echo line >> o100; false"], makes, str(tmp_path / "mark"))
    codes = [subprocess.run(argv, cwd=tmp_path, check=False).returncode for _ in range(2)]
    assert (codes, (tmp_path / "o100").read_text()) == ([1, 1], "line\n")


def test_a_list_of_outputs_that_fitted_into_a_job_still_does():
    makes = [wrapper.Output(f"results/sample-{number}.csv", is_own=True) for number in range(4000)]
    assert sum(map(len, wrapper.wrapped(["true"], makes, "mark", rule="refuse"))) <= ARGV_BYTES_MAX


def leftovers(capfd):
    return [line.split(": ")[2].partition(";")[0] for line in capfd.readouterr().err.splitlines() if "has left files" in line]


def after_two_failures(bench, makes, more="", reader=True):
    """Return a flow whose first step has left d/part1 and d/part2 behind, and will now write d/part3."""
    bench.sh("mkdir d; echo mine > d/old; echo 1 > turn")
    flow = f"[a]\nrun = 'cp turn d/part$(cat turn); cp turn d/log; test -e good'\nmakes = '{makes}'\n{more}\n"
    flow += f"[b]\nrun = 'cat d/part* > all'\nreads = '{makes}'" * reader
    bench.run(flow, code=1)
    bench.sh("echo 2 > turn")
    bench.run(code=1)
    bench.sh("echo 3 > turn; touch good")
    return flow


@pytest.mark.parametrize("makes", ["d", "d/", "d/*"])
@pytest.mark.parametrize(("resumes", "result"), [("true", "1\n2\n3\n"), ("false", "3\n")])
def test_a_step_fails_rather_than_pass_on_the_files_of_failed_attempts_until_it_says_whether_it_resumes(
    bench, capfd, makes, resumes, result
):
    flow = after_two_failures(bench, makes)
    bench.run(code=1)
    assert (bench.rows["a", 0].has_failed, leftovers(capfd)) == (True, ["d/part1 d/part2"])
    assert (bench.run(f"resumes = {resumes}\n{flow}"), texts(bench, "all") + texts(bench, "d/old")) == ("a b", [result, "mine\n"])
    assert (bench.run(), leftovers(capfd)) == ("", [])


def test_a_step_that_does_not_resume_loses_no_file_of_a_failed_attempt(bench):
    after_two_failures(bench, "d", "resumes = false")
    assert (bench.run(), texts(bench, "all") + texts(bench, ".cache/.xos-flow/unfinished/part*")) == ("a b", ["3\n", "1\n", "2\n"])


def test_a_step_that_no_other_step_needs_succeeds_and_names_the_files_of_failed_attempts(bench, capfd):
    after_two_failures(bench, "d", reader=False)
    assert (bench.run(), leftovers(capfd)) == ("a", ["d/part1 d/part2"])
    assert (bench.run(options=["--all"]), leftovers(capfd)) == ("a", [])


@pytest.mark.parametrize(
    ("then", "named"),
    [("touch d/whole", ["d/half"]), ("chmod -R g+r d", ["d/half"]), ("echo >> d/half", []), ("mv d/half d/whole", [])],
)
def test_only_the_untouched_files_of_a_killed_attempt_fail_a_retry_within_the_job(bench, capfd, then, named):
    def run_twice(seq, spec):
        once(seq, spec)
        once(seq, spec)

    once, bench._run = bench._run, run_twice
    run = f"mkdir -p d; [ -e d/half ] || {{ touch d/half; kill -9 $PPID; exit; }}; {then}"
    bench.run(f"[a]\nrun = '{run}'\nmakes = 'd'\n[b]\nrun = 'true'\nneeds = 'a'", code=len(named))
    assert leftovers(capfd) == named


def test_a_file_from_the_clock_tick_in_which_a_failed_attempt_began_is_its_leftover(bench, capfd):
    bench.run(
        "[a]\nrun = 'mkdir -p d; [ -e d/half ] || { touch d/half; exit 1; }'\nmakes = 'd'\n[b]\nrun = 'true'\nneeds = 'a'", code=1
    )
    (mark,) = bench.home.rglob("*.open")
    os.utime(mark, ns=((bench.home / "d/half").stat().st_ctime_ns,) * 2)
    bench.run(code=1)
    assert leftovers(capfd) == ["d/half"]


@pytest.mark.parametrize("more", ["makes = 'd'\ncount = 2", "makes = 'd'\nreads = 'd'"])
def test_no_file_that_a_task_shares_or_reads_is_blamed_on_its_failed_attempt(bench, capfd, more):
    bench.sh("mkdir d")
    bench.run(f"[a]\nrun = '[ -e good ] || {{ touch d/$XOS_INDEX; test $XOS_INDEX = 1; }}'\n{more}", code=1)
    bench.sh("touch good")
    assert (bench.run(), leftovers(capfd)) == ("a", [])


@pytest.mark.parametrize("more", ["reads = 'd/old'", "[c]\nrun = 'touch d/plot'\nneeds = 'a'\nmakes = 'd/plot'"])
def test_a_directory_is_checked_although_the_step_reads_one_of_its_files_or_another_step_makes_one(bench, capfd, more):
    flow = after_two_failures(bench, "d", more)
    bench.run(code=1)
    assert {"d/part1", "d/part2"} <= set(leftovers(capfd)[0].split())
    with pytest.raises(BadDocument, match="step a: resumes = false cannot move the files of d,"):
        bench.run(f"resumes = false\n{flow}")


def test_tasks_that_share_a_directory_cannot_have_its_files_moved(bench):
    with pytest.raises(BadDocument, match="cannot move the files of d,"):
        bench.run("[a]\nrun = 'mkdir -p d'\nmakes = 'd'\ncount = 2\nresumes = false")


@pytest.mark.parametrize(("resumes", "text"), [("true", "x\nx\n"), ("false", "x\n")])
def test_resumes_also_decides_about_a_named_file_and_puts_nothing_beside_it(bench, resumes, text):
    for _ in range(2):
        bench.run(f"[a]\nrun = 'mkdir -p d; echo x >> d/o; false'\nmakes = 'd/o'\nresumes = {resumes}", code=1)
    assert texts(bench, "d/*") == [text]


def test_resumes_is_true_or_false():
    with pytest.raises(BadDocument, match=":3: resumes is true or false"):
        file.read(b"[a]\nrun = 'true'\nresumes = 'yes'", "f.toml")
