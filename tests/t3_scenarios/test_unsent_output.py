"""The end of a foreground job that exits before its follower has all output. Jobd is scripted."""

import asyncio
import contextlib

import pytest

from kits.nodejobs import USER, VO, NodeKit, until
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.status import has_lost_data
from xtreemos.foundation.jobd.reasons import REASON_JOBD, REASON_UNSENT
from xtreemos.node.jobs import orphans

SPEC = JobSpec(job="jaaaaaaaaaaaa", vo=VO, user=USER, argv=["true"])
KEY = f"{SPEC.job}.1"
AFTER_RESTART = {"code": None, "reason": REASON_JOBD, "unsent": True}
pytestmark = [pytest.mark.root, pytest.mark.log_warnings("connecting again")]


@pytest.fixture
def kit(tmp_path):
    with contextlib.closing(NodeKit(tmp_path)) as made:
        yield made


def after_exit(kit, work, **more):
    """Run `work(running, peer)` when the job has exited with 0."""

    async def inside():
        async with kit.serving(), asyncio.timeout(30):
            await until(lambda: kit.jobd._watches)
            running = await kit.jobs.run(SPEC, attempt=1, sid="s")
            kit.jobd.tell(KEY, state="exited", exit={"code": 0, **more})
            await running.reviewed.wait()
            with contextlib.closing(await kit.as_user()) as peer:
                await work(running, peer)

    asyncio.run(inside())


async def attach(peer):
    return (await peer.call("job.attach", {"job": SPEC.job, "steal": True}))["exit"]


async def restart_jobd(kit, _running):
    await kit.jobd.die()
    kit.jobd.known[KEY]["exit"] = AFTER_RESTART
    await kit.jobd.up()


async def lose_jobds_record(kit, _running):
    await kit.jobd.die()
    kit.jobd.known.clear()
    await kit.jobd.up()


async def stay_away(kit, running):
    running.left_s -= 2 * orphans.KEEP_ENDED_S
    reaping = asyncio.create_task(orphans.reap(kit.jobs))
    await running.gone.wait()
    reaping.cancel()


@pytest.mark.parametrize("fault", [restart_jobd, lose_jobds_record, stay_away])
def test_an_exit_whose_output_is_lost_is_no_success(kit, fault, monkeypatch):
    async def work(running, peer):
        await fault(kit, running)
        await until(lambda: kit.jobs.recorded_end(running) and not kit.jobs._deferred)
        assert kit.jobs.recorded_end(running).cause == "lost"
        assert (has_lost_data(running.verdict), running.verdict["reason"]) == (True, REASON_UNSENT)
        if fault is not lose_jobds_record:  # the node may then have no exit record, as after any other loss
            assert await attach(peer) == running.verdict

    monkeypatch.setattr(orphans, "LOOK_S", 0.01)
    after_exit(kit, work, unsent=True)


def test_an_exit_is_recorded_as_a_success_when_its_output_is_delivered(kit):
    async def work(running, peer):
        await kit.jobs.commit.do(kit.store.live)
        assert kit.jobs.recorded_end(running) is None
        assert await attach(peer) == {"code": 0}
        await running.gone.wait()
        assert kit.jobs.recorded_end(running).exit == await attach(peer) == {"code": 0}

    after_exit(kit, work, unsent=True)


def test_an_exit_without_unsent_output_stays_a_success_however_long_its_follower_is_away(kit, monkeypatch):
    async def work(running, peer):
        await until(lambda: kit.jobs.recorded_end(running))
        await stay_away(kit, running)
        assert await attach(peer) == {"code": 0}

    monkeypatch.setattr(orphans, "LOOK_S", 0.01)
    after_exit(kit, work)
