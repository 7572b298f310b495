"""Each pair of options is refused by the table, or keeps its meaning on every way that a job takes."""

import dataclasses
import itertools
import shlex

import msgspec
import pytest

from kits.definitions import CALLER, repeated, resolved, spec_of
from xtreemos.aem import options
from xtreemos.aem.agent.hints.program import program_of
from xtreemos.aem.agent.outbox.model import Request
from xtreemos.aem.agent.runs.control.checkpoint_and_migration import _restarted
from xtreemos.aem.agent.runs.why.needs import needs_of
from xtreemos.aem.definition import conflicts, legacy, table
from xtreemos.aem.detached.model import KEPT_SERVICES, features_needed
from xtreemos.aem.flow import script, wrapper
from xtreemos.aem.scheduling import family
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation import query
from xtreemos.foundation.releases import Feature, query_for
from xtreemos.vo.pki.certificate_limits import Limits

PROGRAM = "-- python3 fit.py --keep"
SERVICE = "--name wiki --port 80"
EXAMPLES = {
    "--cpus": "0.5",
    "--memory": "8G",
    "--time": "90s",
    "--gpus": "2:memory>=40G",
    "--on": "'site==a or not (load>1 and tags==x)'",
    "--node": "n2",
    "--reservation": "raaaaaaaaaaaa",
    "--within": "team",
    "--into": "jbbbbbbbbbbbb",
    "--part": "--into jbbbbbbbbbbbb",
    "--folder": "/data/lab --folder /apps",
    "--count": "3",
    "--at-once": "2 --count 3",
    "--nodes": "2",
    "--each": "--nodes 2",
    "--lose-part": "--nodes 2",
    "--local-shm": "--spread",
    "--retry": "5",
    "--keep": "10m",
    "--lost-after": "2h",
    "--requeue-signal": "10",
    "--signal": "all:USR1@5m",
    "--check": "true --always",
    "--check-every": "5s --check true --always",
    "--image": "py",
    "--env": "'A=b c'",
    "--cwd": "/tmp",
    "--files": "home-alice:rw",
    "--output": "'my logs/%j'",
    "--after": "jbbbbbbbbbbbb",
    "--begin": "2020-01-01T00:00",
    "--priority": "-5",
    "--notify": "alice@example.org",
    "--name": "wiki --port 80",
    "--port": "80 --name wiki",
    "--share": f"vo {SERVICE}",
    "--copies": f"2 {SERVICE}",
    "--standby": SERVICE,
    "--label": "fit",
    "--show-as": "shown",
    "--note": "a=b",
    "--json": "--why",
    "--vo": "demo",
}
"""The value of each option that takes one, and the options that it needs."""
NO_JOB = {"--again", "--back", "--hold"}
"""The agent has replaced these before it compiles a job, or they apply only to its first submission."""
BY_AGENT = {"--after", "--notify", "--port", "--share", "--copies", "--standby", "--no-stdin", "--later", "--why", "--json", "--vo"}
"""The agent carries these out itself, like the options that only `xos run` has, and the compiler ignores them."""
EXPLAINED = {
    "--cpus",
    "--memory",
    "--time",
    "--gpus",
    "--on",
    "--node",
    "--nodes",
    "--reservation",
    "--within",
    "--image",
    "--files",
}
NEVER_REFUSED = {
    "run": {"--node --spread", "--spread --local-shm", "--spread --retry", "--nodes --retry"},
    "sub": {"--keep --always", "--keep --check", "--keep --copies", "--keep --standby", "--image --output"},
}
REASONS = {row.reason for row in conflicts.CONFLICTS}


def line_of(*rows):
    return " ".join(f"{row.flag} {EXAMPLES[row.flag] if row.metavar else EXAMPLES.get(row.flag, '')}" for row in rows)


def outcome(function, *arguments):
    """Return the result, or None if the table has refused it."""
    try:
        return function(*arguments)
    except UsageError as error:
        if error.message not in REASONS:
            raise
        return None


def conditions(where):
    return query.conditions(query.parse(where))


def meaning(spec):
    return msgspec.structs.asdict(spec) | {"job": "", "submitted_at": 0, "where": conditions(spec.where)}


def holder(spec, where):
    limits = msgspec.structs.replace(family.limits_for(spec, 0.0), line=(spec.job,), where=where)
    return Caller("user", roles=frozenset({limits.as_role()}))


def assert_kept(job, spec, rows, *, but=()):
    rows = [row for row in rows if row.flag not in but]
    assert table.words_of(legacy.definition_of(spec), rows) == table.words_of(job, rows)
    assert legacy.command_of(spec).argv == job.argv


@pytest.mark.parametrize("command", ["run", "sub"])
def test_each_pair_is_refused_or_keeps_its_meaning(command):
    plain, accepted = spec_of(PROGRAM), set()
    for pair in itertools.combinations([row for row in table.OPTIONS if row.only in (None, command) and row.flag not in NO_JOB], 2):
        print(line := f"{line_of(*pair)} {PROGRAM}")
        if (spec := outcome(spec_of, line, command)) is None:
            continue
        accepted.add(" ".join(row.flag for row in pair))
        job = options.parse(command, shlex.split(line))
        of_parts = {"--nodes", "--each", "--lose-part"} if command == "run" else set()  # see `parallel.parts_of`
        rows = [row for row in pair if row.flag not in BY_AGENT | of_parts and row.only != "run"]
        assert_kept(job, spec, rows)

        stored = msgspec.json.decode(msgspec.json.encode(Request(job, CALLER)), type=Request).options
        assert meaning(spec_of(stored, command)) == meaning(spec)

        if command == "sub":
            assert meaning(repeated(spec)) == meaning(spec_of(dataclasses.replace(job, reservation="")))

        restored = _restarted(spec, "jcccccccccccc", job.node, CALLER)
        assert_kept(job, restored, rows, but=("--reservation", "--count", "--at-once", "--begin"))
        if spec.drives_parts:
            assert conditions(restored.where) >= conditions(repeated(spec).where) | conditions(
                query_for(Feature.JOBS_RESTORE_PARTS)
            )
        else:
            assert conditions(restored.where) == conditions(repeated(spec).where) | conditions("checkpoints")

        assert_kept(job, family.inherit(spec, family.Parent(plain, 1, 0.0), 0.0), rows)
        child = family.inherit(plain, family.Parent(spec, 1, 0.0), 0.0)
        assert conditions(child.where) == conditions(spec.where) - conditions("gpus>=2 and gpu_cards")
        assert not family.why_no_child(child, holder(spec, family.limits_for(spec, 0.0).where))

        for typed in (None, resolved(job)):
            shown = {f"{need.option}={need.value}" for need in needs_of(spec, typed, None, "")}
            assert shown >= set(table.words_of(job, [row for row in rows if row.flag in EXPLAINED]))
    assert len(accepted) > 400
    assert accepted >= NEVER_REFUSED[command]


@pytest.mark.parametrize("words", ["--always", f"--copies 2 {SERVICE}", f"--standby {SERVICE}"])
def test_a_kept_service_needs_a_new_node_and_manager_and_has_no_parts(words):
    spec = spec_of(f"{words} --keep {PROGRAM}")
    facts = [{"checkpoints": True, "serves": True, **more} for more in ({}, {"release": "0.4"}, {"release": "0.10"})]
    assert [query.parse(spec.where).matches(one) for one in facts] == [False, True, True]
    assert KEPT_SERVICES in features_needed(spec)
    assert outcome(spec_of, f"{words} --keep --nodes 2 {PROGRAM}") is None


@pytest.mark.parametrize("words", ["", "--nodes 2"])
def test_no_smt_keeps_a_job_and_its_driver_from_earlier_nodes(words):
    spec = spec_of(f"--cpus 4 --no-smt {words} {PROGRAM}")
    assert spec.no_smt
    assert query_for(Feature.NO_SMT) in spec.where


def test_a_repeated_job_is_held_only_if_again_says_so():
    held = spec_of(f"--hold {PROGRAM}")
    assert [one.course.is_held for one in (held, repeated(held), repeated(held, "--hold"))] == [True, False, True]


def test_an_option_of_again_acts_as_if_it_had_been_submitted():
    rows = [row for row in table.OPTIONS if row.only != "run" and row.flag not in NO_JOB | BY_AGENT]
    for first, second in itertools.permutations(rows, 2):
        if not second.again or first.flag == "--reservation" or second.flag in ("--at-once", "--lose-part"):
            continue
        together = outcome(spec_of, f"{line_of(first, second)} {PROGRAM}")
        later = outcome(repeated, spec_of(f"{line_of(first)} {PROGRAM}"), line_of(second))
        assert (later and meaning(later)) == (together and meaning(together)), (first.flag, second.flag)


@pytest.mark.parametrize(
    ("first", "change", "result"),
    [
        ("--retry 2", "--retry 0", ""),
        ("--gpus 2 --on site==a", "--gpus 0", "--on site==a"),
        ("--gpus 2", "--on gpus>=1", "--gpus 1"),
        ("--image py -o out", "--image node", "-o out"),
        ("--on site==a --keep --files home:rw", "--on site==b", "--on site==b --keep --files home:rw"),
        ("--count 3 --nodes 2", "--at-once 1 --lose-part", "--count 3 --nodes 2 --at-once 1 --lose-part"),
    ],
)
def test_again_replaces_an_earlier_value(first, change, result):
    assert meaning(repeated(spec_of(f"{first} {PROGRAM}"), change)) == meaning(spec_of(f"{result} {PROGRAM}"))


def test_a_child_keeps_the_condition_on_gpus_that_a_certificate_of_an_earlier_release_demands():
    same, plain = spec_of("--gpus 4 true"), spec_of("true")
    parent = msgspec.structs.replace(same, job="j" + "p" * 12)
    signer = holder(parent, parent.where)
    assert family.why_no_child(family.inherit(plain, family.Parent(parent, 1, 0.0), 0.0), signer)
    for asked in (plain, same):
        assert not family.why_no_child(
            family.inherit(asked, family.Parent(parent, 1, 0.0), 0.0, Limits(where=parent.where)), signer
        )


def test_needs_are_learned_for_the_users_program():
    assert program_of(spec_of(f"--image py -o out {PROGRAM}")).name == "fit.py"
    steps = [spec_of(shlex.join(wrapper.wrapped(script.shell_words((), text), [], "/m"))) for text in ("fit a", "plot b")]
    assert [program_of(step).name for step in steps] == ["fit", "plot"]


def test_a_driver_and_an_outbox_entry_of_release_0_3_keep_their_meaning():
    new, where = spec_of("--nodes 2 --on site==a --gpus 2 --memory 1G fit"), "(site==a) and gpus>=2"
    words = ["--nodes=2", f"--on={where}", "--memory=1073741824", "--gpus=2", "--", "fit"]
    old = msgspec.structs.replace(new, argv=[*new.argv[:2], *words], where=f"({where}) and trees and parallel")
    assert meaning(repeated(old)) == meaning(new)
    entry = msgspec.convert({"options": {"argv": ["fit"], "where": where, "gpus": 2}, "caller": {"argv": []}}, Request)
    assert meaning(spec_of(entry.options)) == meaning(spec_of("--on site==a --gpus 2 fit"))
