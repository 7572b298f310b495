"""The `#XOS` lines of batch scripts, the default checkpoints of batch jobs, and their limits after a change."""

import re
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from xtreemos.adapters.batch import commands, gridengine, gridlines, pbs, slurm
from xtreemos.adapters.batch.options import Chosen
from xtreemos.aem import checkpoint_rules, options
from xtreemos.aem.agent.commands import scripts
from xtreemos.aem.agent.runs.parts import rollback_baseline
from xtreemos.aem.definition import table
from xtreemos.aem.definition.amendment import Limits, amended, restated
from xtreemos.aem.definition.compiler import compiled, recompiled
from xtreemos.aem.definition.defaults import is_batch, nodes_for_checkpoints, with_checkpoints, with_defaults
from xtreemos.aem.definition.legacy import definition_of, judged_program
from xtreemos.aem.definition.outputs import error_files_of
from xtreemos.aem.jobspec import RETRY_MAX, Input
from xtreemos.errors import NoMail, UsageError
from xtreemos.helptext.notes import notes_of
from xtreemos.jobs.client import submission_of
from xtreemos.jobs.model import SCRIPT_VARIABLE, Job, State
from xtreemos.vo.model import DefaultLimits

SYSTEMS = [slurm.sbatch, pbs.qsub, gridengine.qsub]
HOURLY = DefaultLimits(keep_s=3600)
BODY = "export SLURM_JOB_END_TIME=$((SLURM_JOB_START_TIME + 5))\nexport NSLOTS=1\n"


def order(words="", lines="", system=slurm.sbatch):
    return system([*words.split(), "s.sh"], f"#!/bin/bash\n{lines}\n{BODY}", "/home/a", {})


def definition(*given, **named):
    extras, words, _text, _env = submission_of(order(*given, **named).wanted, {})
    return options.parse("sub", [*extras, *words])


def spec(words="", lines="", system=slurm.sbatch, complete=lambda job: job):
    _extras, _words, text, env = submission_of(order(words, lines, system).wanted, {})
    context = {"job": "jaaaaaaaaaaaa", "vo": "demo", "user": "alice", "detached": True, "env": env, "input": Input(data=text)}
    return compiled(complete(definition(words, lines, system)), context)


def told(job):
    """Return the lines of a job's script in any order, and its notes."""
    return sorted((job.env.get(SCRIPT_VARIABLE) or job.input.data.decode()).splitlines()), job.notes


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_line_passes_options_of_xos_sub(system):
    lines = "#XOS --checkpoint-every 10m --folder /data  # why\n#XOS --folder=/more --on 'site==s1' --repeatable-children"
    job = definition("", lines, system)
    assert (job.keep_s, job.folders, job.where, job.repeatable_children) == (600, ("/data", "/more"), "site==s1", True)
    assert definition("", "#XOS --checkpoint-every", system).keep_s == 0
    assert definition("", "", system).keep_s is None


def test_the_line_adds_to_the_directives():
    job = definition("--requeue -x n1", "#XOS --checkpoint-every 1h --on site==s1")
    assert (job.retry, job.where) == (RETRY_MAX, "(node!=n1) and (site==s1)")
    assert definition("--requeue", "#XOS --retry 7").retry == 7
    assert order("", "#XOS --image debian").wanted.image == "debian"  # the console checks this field
    assert definition("-N2", "#XOS --checkpoint-every 1h").requeue_signal == 0


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("--time 1h", "has its own form of --time"),
        ("--count 1", "has its own form of --count"),
        ("--always", "--always is not possible for a batch script"),
        ("--vo other", "--vo is not possible"),
        ("--help", "--help is not possible"),
        ("--nosuch", "--nosuch is not possible"),
        ("--retry 2 ./program", "./program is not possible"),
        ("--adopt yes", "yes is not possible"),
        ("--adopt=yes", "--adopt takes no value"),
        ("--folder --adopt", "--folder needs a value"),
        ("--image=", "--image needs a value"),
        ("--on 'a=='", ""),
    ],
)
def test_a_line_that_makes_no_sense_is_refused(system, line, error):
    with pytest.raises(UsageError, match=f"#XOS in s.sh: .*{error}"):
        order("", f"#XOS {line}", system)


def test_the_parser_of_xos_sub_judges_the_values():
    job = definition("", "#XOS --keep --keep 1m --checkpoint-every=2m --retry --image a --image b")
    assert (job.keep_s, job.retry, job.image) == (120, 3, "b")
    with pytest.raises(UsageError, match="'soon' is no duration"):
        definition("", "#XOS --checkpoint-every soon")


def test_the_line_knows_the_options_as_their_table_does():
    taken = [one for one in table.OPTIONS if one.in_scripts == "yes"]
    assert set(gridlines.SWITCHES) == {one.shown for one in taken if not one.metavar}
    assert set(gridlines.VALUE_OPTIONAL) == {one.shown for one in taken if one.metavar and one.bare is not None}
    assert set(gridlines.VALUE_NEEDED) == {one.shown for one in taken if one.metavar and one.bare is None}
    assert set(gridlines.OWN) == {
        flag for one in table.OPTIONS if one.in_scripts == "own" for flag in (one.shown, one.short) if flag
    }
    for one in taken:
        assert list(gridlines.options_in(f"#XOS {one.shown} {'a==1' * bool(one.metavar)}", "s.sh", Chosen([], []), "")) == [one.key]


def test_a_line_after_the_first_command_is_named():
    late = order("", "date\n#XOS --checkpoint-every 1h")
    assert (late.wanted.options, late.notes[0].partition(" ")[0]) == ({}, "s.sh:3")


def test_xos_sub_says_that_it_does_not_read_the_line():
    [warning] = scripts.warnings_of("s.sh", b"#!/bin/sh\n#XOS --retry 2\n", is_program=True)
    assert warning == "the #XOS lines of s.sh are ignored; `xos batch sbatch s.sh` obeys them"


def test_the_help_lists_the_options_of_the_line():
    notes = " ".join(notes_of("xos batch")["Notes on #XOS lines"])
    listed = re.findall(r"`(--[a-z-]+)`", re.search(r"The line takes (.*?)\. ", notes)[1])
    assert sorted(listed) == sorted(one.shown for one in table.OPTIONS if one.in_scripts == "yes")


def test_ignored_options_take_the_last_line(capsys):
    class Jobs:
        def submit_jobs(self, wanted, warn):
            if "notify" in wanted.options:
                raise NoMail("the VO sends no mail")
            warn("no node can take the job")
            return [Job("jaaaaaaaaaaaa", State.WAITING, wanted.label)]

    call = commands.Call.__new__(commands.Call)
    call.name, call.jobs = "sbatch", Jobs()
    commands._submit(call, order("-p gpu --mail-user a --mail-type BEGIN,END --tmp 1G -o %z"), str)
    first, second, last = capsys.readouterr().err.splitlines()
    assert (first, "no placeholder" in second) == ("sbatch: no node can take the job", True)
    assert re.fullmatch(r"sbatch: ignored: --tmp .*--partition=gpu .*--mail-user .*; --mail-type \(the VO sends no mail\)", last)


@pytest.mark.parametrize("system", SYSTEMS)
def test_only_a_default_or_a_line_gives_a_batch_job_checkpoints(system):
    job = definition(system=system)
    assert is_batch(job)
    assert with_checkpoints(job, DefaultLimits(1, 1 << 30, 86400), 3600) == job
    assert with_checkpoints(job, HOURLY, 3600).keep_s == 3600
    plain = options.parse("sub", ["--", "true"])
    assert (is_batch(plain), with_defaults(plain, HOURLY)) == (False, plain)


@pytest.mark.parametrize(
    ("words", "lines", "wall_s", "keep_s", "remark"),
    [
        ("-t 61", "", None, 3600, ""),
        ("-t 60", "", None, None, ""),
        ("", "", 600, None, ""),
        ("", "#XOS --checkpoint-every 5m", None, 300, ""),
        ("-G 1", "", None, None, "GPU"),
        ("-N 2", "", None, 3600, ""),
        ("-N 2", "#XOS --drop-connections", None, None, "--drop-connections"),
        ("", "#XOS --checkpoint-every 00:30:00", None, 1800, ""),
    ],
)
def test_the_default_is_for_long_jobs_that_can_be_saved(words, lines, wall_s, keep_s, remark):
    before = definition(words, lines)
    job = with_checkpoints(before, DefaultLimits(wall_s=wall_s, keep_s=3600), 3600, oldest_release="0.6")
    assert (job.keep_s, bool(job.remark), remark in job.remark) == (keep_s, bool(remark), True)
    assert keep_s == 3600 or replace(job, remark="") == before


@pytest.mark.parametrize(
    ("words", "lines", "is_repeatable"),
    [
        ("", "", False),
        ("--requeue", "", True),
        ("", "#XOS --checkpoint-every 1h", False),
        ("--requeue", "#XOS --checkpoint-every 1h", True),
        ("--requeue --no-requeue", "#XOS --checkpoint-every 1h", False),
        ("", f"#XOS --checkpoint-every 1h --retry {RETRY_MAX}", True),
    ],
)
def test_checkpoints_hide_no_request_for_retries(words, lines, is_repeatable):
    job = spec(words, lines, complete=lambda job: with_checkpoints(job, HOURLY, 7200))
    assert checkpoint_rules.is_repeatable(job) == is_repeatable


def test_the_driver_of_a_parallel_job_with_requeue_and_checkpoints_gives_its_parts_retries():
    assert f"--retry={RETRY_MAX}" in spec("--requeue -N2", "#XOS --checkpoint-every 1h").argv


def test_the_default_takes_nothing_from_a_job():
    def default(job):
        return with_checkpoints(job, HOURLY, 7200)

    job, asked = spec(complete=default), spec("", "#XOS --checkpoint-every 1h")
    assert (job.lost_after_s, checkpoint_rules.is_preemptible(job), checkpoint_rules.may_begin_anew(job)) == (7200, False, False)
    assert (asked.retry, checkpoint_rules.is_preemptible(asked), checkpoint_rules.may_begin_anew(asked)) == (RETRY_MAX, True, True)
    assert checkpoint_rules.may_begin_anew(spec("--requeue", complete=default))
    assert nodes_for_checkpoints(default(definition("-c 4")), "alice") == "(cpus>=4) and (checkpoints)"
    assert "no node" in with_checkpoints(definition(), HOURLY, 7200, has_nodes=False).remark


def test_the_default_lets_no_parallel_job_begin_anew_without_consent_and_spares_it_in_a_vo_with_earlier_nodes():
    def has_baseline(words):
        job = spec(words, complete=lambda job: with_checkpoints(job, HOURLY, 7200, oldest_release="0.6"))
        return rollback_baseline.is_submitted(rollback_baseline.for_submission(job, SimpleNamespace(oldest_release="0.6")))

    assert [has_baseline(words) for words in ("-N 2", "-N 2 --requeue")] == [False, True]
    spared = with_checkpoints(definition("-N 2"), HOURLY, 7200, oldest_release="0.5")
    assert (spared.keep_s, "oldest-release 0.6" in spared.remark) == (None, True)


@pytest.mark.parametrize(
    ("system", "words", "names"),
    [
        (slurm.sbatch, "-o out", ["out"]),
        (slurm.sbatch, "-o out -e logs/%x-%N.err -J fit", ["logs/fit-n2.err"]),
        (slurm.sbatch, "-o out -e /dev/null", []),
        (slurm.sbatch, "-N 2 -o out", ["out"]),
        (slurm.sbatch, "--gres=gpu:2 --gpus-per-task=1 --gpu-bind=single:1 --mem-per-gpu=1G -o out", ["out"]),
        (pbs.qsub, "-o out -e logs -N fit", ["logs", "logs/fit.e0"]),
        (gridengine.qsub, "-cwd -j y -o logs/out -N fit", ["logs/out", "logs/out/fit.o0"]),
    ],
)
def test_notices_go_to_the_file_of_standard_error(system, words, names):
    job = msgspec.structs.replace(spec(words, system=system), cwd="/home/a")
    assert error_files_of(job, job.job, "n2") == [f"/home/a/{name}" for name in names]


@pytest.mark.parametrize(("run_from", "attempt", "stale_before"), [(1, 2, None), (2, 2, 2), (2, 3, 2), (3, 2, None), (0, 2, None)])
def test_only_a_requeue_makes_checkpoints_stale(run_from, attempt, stale_before):
    course = checkpoint_rules.after_requeue(spec("", "#XOS --checkpoint-every 1h"), run_from, attempt).course
    assert (course and course.run_from) == stale_before


@pytest.mark.parametrize(
    ("system", "before", "fields", "after"),
    [
        (slurm.sbatch, "-t 0:30 --signal=B:USR2@15", {"wall_s": 3600}, "-t 60 --signal=B:USR2@15"),
        (slurm.sbatch, "-t 0:30 --signal=USR1@60", {"wall_s": 3600}, "-t 60 --signal=USR1@60"),
        (slurm.sbatch, "--signal=USR1@60", {"wall_s": 3600}, "-t 60 --signal=USR1@60"),
        (slurm.sbatch, "-t 60 --signal=USR1@600", {"wall_s": 60}, "-t 1 --signal=USR1@600"),
        (slurm.sbatch, "", {"memory_bytes": 1 << 30}, "--mem=1G"),
        (slurm.sbatch, "-n2 -c1 --mem-per-cpu=100", {"cpus": 4, "memory_bytes": 800 << 20}, "-n2 -c2 --mem-per-cpu=200"),
        (slurm.sbatch, "-N2 -c1 --mem=1G -t1", {"cpus": 2, "memory_bytes": 2 << 30, "wall_s": 120}, "-N2 -c2 --mem=2G -t2"),
        (pbs.qsub, "-l ncpus=2,mpiprocs=1,walltime=60", {"cpus": 4, "wall_s": 90}, "-l ncpus=4,mpiprocs=1,walltime=90"),
        (gridengine.qsub, "-pe smp 2", {"cpus": 4}, "-pe smp 4"),
    ],
)
def test_a_job_with_new_limits_is_told_the_same_as_one_submitted_with_them(system, before, fields, after):
    old, wanted = spec(before, system=system), told(spec(after, system=system))
    again = restated(recompiled(old, replace(definition_of(old), **fields)), old)
    assert told(again) == wanted
    assert judged_program(again) == "/bin/bash"
    assert old.drives_parts or told(amended(old, Limits(**fields))) == wanted


def test_only_the_grids_own_line_warns_a_batch_script_of_a_departure():
    """The handler of `sbatch --signal` may submit a successor, which would run beside the restarted job."""
    assert spec("-t1 --signal=B:USR1@15").warning is None
    assert spec("-t1", "#XOS --signal USR1@15").warning == (10, 15, False)


def test_a_job_is_told_its_default_limits():
    job = spec("--signal=USR1", complete=lambda job: with_defaults(job, DefaultLimits(None, 1 << 30, 7200)))
    assert told(restated(job)) == told(spec("--signal=USR1 -t 120 --mem=1G"))
