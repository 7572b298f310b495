"""`cpus=`, `memory=`, `gpus=` and `on=` mean the same in every module, and a wrong type is named."""

from __future__ import annotations

from pathlib import Path

import pytest

from xtreemos import saga, xosaga
from xtreemos.aem import options
from xtreemos.errors import XosError
from xtreemos.foundation import query
from xtreemos.futures import Grid
from xtreemos.jobs import Jobs, Wanted
from xtreemos.jobs.client import submission_of


class Asked(Exception):
    """Ends a call with the words that it would have given to `xos`."""


def of_grid(**named):
    with Grid(**named) as grid:
        terms = grid._crew._terms
    raise Asked([*terms.options, "--on", terms.where])


WAYS = {
    "futures": of_grid,
    "jobs": lambda **named: Jobs().submit(Wanted(["true"], **named)),
    "saga": lambda **named: saga.job.Service().create_job(saga.job.Description(executable="true", **named)).run(),
    "reserve": lambda **named: xosaga.reserve(60, **named),
}


@pytest.fixture(autouse=True)
def _xos_is_not_called(monkeypatch):
    def call(_self, _verb, words, **_named):
        raise Asked([word for word in words if not word.startswith(("--nodes", "--json"))])

    monkeypatch.setattr(Jobs, "_call", call)


@pytest.mark.parametrize("memory", ["2G", "2 GiB", 2 << 30])
@pytest.mark.parametrize("way", WAYS)
def test_the_four_arguments_become_the_same_options(way, memory):
    with pytest.raises(Asked) as asked:
        WAYS[way](cpus=2, memory=memory, gpus=1, on="node==a or node==b")
    words = asked.value.args[0]
    found = options.parse("sub", words if "--" in words else [*words, "--", "true"])
    assert (found.cpus, found.memory_bytes) == (2, 2 << 30)
    nodes = [{"node": name, "gpus": gpus, "runtimes": ["python3"]} for name, gpus in (("a", 0), ("b", 1), ("c", 1))]
    assert [query.parse(found.where).matches(facts) for facts in nodes] == [False, True, False]


@pytest.mark.parametrize(
    ("named", "told"),
    [
        ({"memory": 2}, "memory=2 means 2 bytes"),
        ({"memory": "much"}, "memory is bytes, or a size"),
        ({"cpus": [1]}, "cpus is a number"),
        ({"cpus": float("nan")}, "cpus is a number"),
        ({"gpus": 0.5}, "gpus is a whole number"),
        ({"on": ["n1"]}, "on is an expression"),
    ],
)
@pytest.mark.parametrize("way", WAYS)
def test_a_wrong_value_is_named(way, named, told):
    with pytest.raises(XosError, match=told):
        WAYS[way](**named)


@pytest.mark.parametrize(
    ("call", "told"),
    [
        (lambda: Wanted("sleep 5"), r"write \['sleep', '5'\]"),
        (lambda: Wanted(["sleep", 5]), "argv is a list of strings"),
        (lambda: Wanted(["a"], tasks=5), "tasks is a string"),
        (lambda: Wanted(["a"], env={"N": 5}), r"env\['N'\] is a string"),
        (lambda: Wanted(["a"], memory="1G", memory_bytes=1), "both memory and memory_bytes"),
        (lambda: Jobs().submit(["true"]), "submit takes a Wanted"),
        (lambda: Jobs().wait([["j"]]), "a job's id is a string"),
        (lambda: Grid("4"), "workers is a number"),
        (lambda: Grid(1, max_workers=2), "both workers and max_workers"),
        (lambda: xosaga.replicate(dict, "sim.a"), "no class that is @replicated"),
    ],
)
def test_a_wrong_type_is_a_type_error_that_says_what_to_write(call, told):
    with pytest.raises(TypeError, match=told):
        call()


def test_the_older_names_paths_and_a_single_id_are_accepted():
    assert Wanted(["a"], memory_bytes=5, where="a==1", on="b==2").demands() == (None, 5, "(b==2) and (a==1)")
    assert Wanted([Path("a")], stdout=Path("o")) == Wanted(["a"], stdout="o")
    with pytest.raises(Asked, match=r"\['jabc'\]"):
        Jobs().wait("jabc")
    with pytest.raises(saga.BadParameter, match="arguments is a list"):
        saga.job.Service().create_job(saga.job.Description(executable="ls", arguments="-l"))


def test_a_job_of_a_personal_grid_keeps_to_the_callers_cards_or_to_its_booking():
    caller = {"CUDA_VISIBLE_DEVICES": "3", "OTHER": "1"}
    assert submission_of(Wanted(["true"], inherit=False), caller, is_personal=True)[3] == {"CUDA_VISIBLE_DEVICES": "3"}
    assert b"CUDA_VISIBLE_DEVICES" not in submission_of(Wanted(["true"], where="gpus>=1", env=caller), caller, is_personal=True)[2]
