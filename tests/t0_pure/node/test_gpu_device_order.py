"""Which cards a user without root lends, and which variables a job without a sandbox gets."""

import pytest

from xtreemos.aem.agent.runs.submission.description import environment
from xtreemos.aem.jobspec import carried_env
from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import BY_ADDRESS, ORDER, VISIBLE
from xtreemos.node.gpus import device_order, probe
from xtreemos.node.rootless.cards import without_booking
from xtreemos.node.slurm.cards import allotted


def machine(*models, trouble=""):
    """The first card drives a display, and the device files are in the opposite order."""
    cards = [probe._NvmlCard(f"GPU-{'abcd'[at] * 4}", one, 0, 9 - at, f"0000:0{at}:00.0", not at) for at, one in enumerate(models)]
    return probe.Nvml("580.1", "", cards, trouble)


EQUAL, MIXED = machine(*["A100"] * 4), machine("T400", "A100", "A100")
WITH_MIG = machine("A100", "A100", trouble="NVIDIA's card 0 is in MIG mode")


@pytest.mark.parametrize(
    ("choice", "nvml", "env", "names"),
    [
        ("3, 2,2", EQUAL, {}, "2,3"),
        ("GPU-bbbb,GPU-d", EQUAL, {}, "1,3"),
        ("all", MIXED, {}, "0,1,2"),
        ("auto", MIXED, {}, "1,2"),
        ("all", EQUAL, {VISIBLE: "3,2"}, "2,3"),
        ("all", EQUAL, {VISIBLE: "0,2,-1,1"}, "0,2"),
        ("2", EQUAL, {VISIBLE: "2,3"}, "2"),
        ("all", MIXED, {VISIBLE: "0", ORDER: BY_ADDRESS}, "0"),
        ("all", MIXED, {VISIBLE: "GPU-c"}, "2"),
        ("1", MIXED, {VISIBLE: "0,1,2"}, "1"),
        ("GPU-bbbb", WITH_MIG, {}, "GPU-bbbb"),
    ],
)
def test_the_named_cards_are_lent(choice, nvml, env, names):
    assert device_order.names(device_order.chosen(choice, nvml, env)) == names


@pytest.mark.parametrize(
    ("choice", "nvml", "env", "why"),
    [
        ("4", EQUAL, {}, "no NVIDIA GPU '4'"),
        ("", EQUAL, {}, "no NVIDIA GPU ''"),
        ("1,all", EQUAL, {}, "no NVIDIA GPU 'all'"),
        ("GPU-", EQUAL, {}, "no NVIDIA GPU 'GPU-'"),
        ("all", machine(), {}, "no usable NVIDIA GPU"),
        ("auto", machine("T400"), {}, "drives a display"),
        ("0,1", EQUAL, {VISIBLE: "2,3"}, "hides GPU 0,1"),
        ("all", EQUAL, {VISIBLE: ""}, "hides all"),
        ("all", MIXED, {VISIBLE: "0"}, "by their speed"),
        ("1", WITH_MIG, {}, "numbers of the cards are unknown"),
        ("all", WITH_MIG, {VISIBLE: "1"}, "numbers of the cards are unknown"),
    ],
)
def test_a_choice_that_could_mean_other_cards_is_refused(choice, nvml, env, why):
    with pytest.raises(UsageError, match=why):
        device_order.chosen(choice, nvml, env)


def test_a_job_gets_the_machines_numbers_and_uuids_where_those_are_unknown():
    assert device_order.variables(MIXED, {"GPU-cccc", "GPU-bbbb"}) == {VISIBLE: "1,2", ORDER: BY_ADDRESS}
    assert device_order.variables(WITH_MIG, {"GPU-bbbb"})[VISIBLE] == "GPU-bbbb"


def test_a_pilot_lends_what_slurm_names_unless_the_numbers_are_unknown():
    assert allotted({VISIBLE: "1,GPU-dddd"}, EQUAL) == {"GPU-bbbb": 1, "GPU-dddd": 3}
    assert allotted({VISIBLE: "1"}, WITH_MIG) == {}


@pytest.mark.parametrize(
    ("of_caller", "is_lending", "is_pilot", "seen"),
    [
        ({}, False, False, {}),
        ({}, True, False, {VISIBLE: ""}),
        ({VISIBLE: ""}, False, False, {VISIBLE: ""}),
        ({VISIBLE: "3"}, True, False, {VISIBLE: "3"}),
        (
            {"ROCR_VISIBLE_DEVICES": "1", "HIP_VISIBLE_DEVICES": "0"},
            False,
            False,
            {"ROCR_VISIBLE_DEVICES": "1", "HIP_VISIBLE_DEVICES": "0"},
        ),
        ({VISIBLE: "3", "XOS_GPUS": "GPU-dddd"}, False, False, {VISIBLE: ""}),
        ({VISIBLE: "3", "XOS_ENV_EXCLUDE": VISIBLE}, False, False, {}),
        ({VISIBLE: "3"}, True, True, {VISIBLE: ""}),
        ({VISIBLE: ""}, False, True, {VISIBLE: ""}),
    ],
)
def test_a_plain_process_without_a_booking_sees_the_cards_of_its_caller(of_caller, is_lending, is_pilot, seen):
    sent, _named = environment([], of_caller)
    assert without_booking(sent, is_lending=is_lending, is_pilot=is_pilot) == seen
    assert not carried_env(sent)  # which is all that a sandbox gets


def test_the_order_travels_with_the_numbers():
    assert carried_env(environment([], {VISIBLE: "1", ORDER: BY_ADDRESS})[0]) == {ORDER: BY_ADDRESS}
