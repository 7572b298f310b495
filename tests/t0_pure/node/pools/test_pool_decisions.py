"""When a pool starts and retires machines."""

from xtreemos.aem.manager.scheduling.pool_demand import Use
from xtreemos.node.pools.retirement import STUCK_S, Retirement
from xtreemos.node.pools.supply import PAUSE_S, REMOVE_AGAIN_S, RETRY_S, Look, Remove, Removed, Report, Submit, Submitted, Supply

IDLE, LIGHT, BUSY = Use(0, is_idle=True), Use(1, is_idle=False, is_dispensable=True), Use(9, is_idle=False)
FAILED = Report(phase="ended", trouble="no capacity")


def started(supply, wanted, times, reports=lambda _keys: {}):
    """Look at each of these times, and return those at which a machine was started."""
    found = []
    for now_s in times:
        for effect in supply.look(Look(wanted, reports(supply.keys)), now_s):
            if isinstance(effect, Submit):
                supply.submitted(Submitted(f"m{now_s}"), now_s)
                found.append(now_s)
            else:
                supply.removed(Removed(effect.key))
    return found


def test_as_many_machines_start_side_by_side_as_are_wanted_and_allowed():
    assert started(Supply(workers_max=9, submit_s=1), 3, range(60)) == [2, 3, 4]
    assert started(Supply(workers_max=2, submit_s=1), 3, range(60)) == [2, 3]
    assert started(Supply(workers_max=9, submit_s=1), None, range(60)) == []


def test_starts_that_fail_together_count_once_and_are_then_tried_singly_with_growing_pauses():
    supply = Supply(workers_max=9, submit_s=1)
    started(supply, 5, range(10))
    times = started(supply, 5, range(10, 3000), lambda keys: dict.fromkeys(keys, FAILED))
    assert times == [10 + RETRY_S, 11 + 2 * RETRY_S, 12 + 2 * RETRY_S + PAUSE_S, 13 + 2 * RETRY_S + 3 * PAUSE_S]
    assert (supply.is_failing, "no capacity" in supply.trouble) == (True, True)


def test_a_machine_counts_and_its_stop_is_repeated_until_it_is_stopped():
    supply = Supply(workers_max=1, submit_s=1, keys=["m"])
    ended = Look(1, {"m": Report(phase="ended", has_worked=True)})
    assert [supply.look(ended, now_s) for now_s in (0, 30, REMOVE_AGAIN_S)] == [[Remove("m", False)], [], [Remove("m", False)]]
    supply.removed(Removed("m"))
    assert supply.look(ended, REMOVE_AGAIN_S) == [Submit()]


def leaving(retirement, now_s, wanted=0, **uses):
    retirement.look(uses, wanted, now_s)
    return retirement.leaving


def test_a_machine_is_asked_to_leave_after_the_idle_time_and_until_jobs_wait():
    retirement = Retirement(idle_s=10, machines_max=5)
    assert [leaving(retirement, now_s, a=use) for now_s, use in ((0, IDLE), (9, BUSY), (10, IDLE), (19, IDLE))] == [[]] * 4
    assert leaving(retirement, 20, a=IDLE) == leaving(retirement, 21, a=BUSY) == ["a"]
    assert leaving(retirement, 22, wanted=1, a=IDLE) == leaving(retirement, 99, wanted=1, a=IDLE) == []


def test_an_idle_machine_that_takes_no_jobs_leaves_although_jobs_wait():
    retirement, closed = Retirement(idle_s=10, machines_max=5), Use(0, is_idle=True, is_closed=True)
    assert [leaving(retirement, now_s, wanted=1, a=closed, b=IDLE) for now_s in (0, 10, 11)] == [[], ["a"], ["a"]]


def test_no_machine_is_emptied_while_an_idle_one_could_get_its_jobs():
    retirement = Retirement(idle_s=10, machines_max=5)
    leaving(retirement, 0, a=LIGHT, b=BUSY)
    assert leaving(retirement, 10, a=LIGHT, b=IDLE) == []
    assert leaving(retirement, 20, a=LIGHT, b=IDLE) == ["b"]
    assert leaving(retirement, 21, a=LIGHT, b=IDLE) == ["b", "a"]


def test_machines_beyond_the_largest_number_leave_and_one_that_stays_idle_is_reported():
    retirement = Retirement(idle_s=10, machines_max=1)
    assert leaving(retirement, 0, wanted=3, a=BUSY, b=LIGHT) == leaving(retirement, STUCK_S, wanted=3, a=LIGHT, b=IDLE) == ["b"]
    assert retirement.stuck == []
    leaving(retirement, 2 * STUCK_S, wanted=3, a=LIGHT, b=IDLE)
    assert retirement.stuck == ["b"]
