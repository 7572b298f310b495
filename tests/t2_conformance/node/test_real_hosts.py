"""How a node learns which names of services are those of real hosts."""

import asyncio
from unittest.mock import Mock

import pytest

from xtreemos.node.services import realhosts
from xtreemos.node.services.reaching import Reaching
from xtreemos.node.services.realhosts import RealHosts
from xtreemos.vo.model import Service


def test_a_host_keeps_its_name_while_the_resolver_fails(monkeypatch):
    monkeypatch.setattr(realhosts, "AGAIN_S", 0)
    monkeypatch.setattr(realhosts, "ANSWER_S", 30)
    answers = {"db": iter([True, None, None]), "web": iter([False])}

    async def main():
        seen, changed = [], asyncio.Event()

        def look_up(name):
            if name == "db":
                seen.append(name in hosts)
            return next(answers[name], False)

        hosts = RealHosts(changed.set, look_up)
        running = asyncio.create_task(hosts.run())
        await hosts.follow(["db", "web"])
        async with asyncio.timeout(30):
            while "db" in hosts:
                changed.clear()
                await changed.wait()
        running.cancel()
        assert (seen[:4], "web" in hosts) == ([False, True, True, True], False)

    asyncio.run(main())


@pytest.mark.parametrize(("user", "share", "waits"), [("bob", "owner", False), ("alice", "owner", True), ("bob", "vo", True)])
def test_a_start_waits_for_the_resolver_only_for_a_new_service_that_it_may_call(tmp_path, monkeypatch, user, share, waits):
    monkeypatch.setattr(realhosts, "ANSWER_S", 30)
    jobs = Mock(**{"paths.run": tmp_path, "ranges.service_address": "10.245.0.{}".format})
    runtime = Mock(vo="demo", watchers=set(), public={})

    async def main():
        answered = asyncio.Event()
        monkeypatch.setattr(RealHosts, "follow", lambda _hosts, _names: answered.wait())
        reaching = Reaching(jobs, {"demo": runtime}, Mock(), Mock())
        await reaching.serve_vo(runtime)

        async def is_held_up_by(name, number, share):
            answered.clear()
            record = Service(name=name, user="alice", port=80, share=share, number=number, job="j" + "a" * 12)
            runtime.public[f"service.{name}"] = record.to_bytes()
            for changed in runtime.watchers:
                changed(f"service.{name}", record.to_bytes())
            start = asyncio.create_task(reaching.prepare(Mock(**{"spec.vo": "demo", "spec.user": user})))
            await asyncio.sleep(0)  # a start that does not wait ends in its first step
            is_held_up = not start.done()
            answered.set()
            await start
            return is_held_up

        assert [await is_held_up_by("first", 1, "vo"), await is_held_up_by("web", 2, share)] == [True, waits]
        reaching.close()

    asyncio.run(main())


def test_a_resolver_that_answers_for_every_name_hides_no_service(monkeypatch):
    monkeypatch.setattr(realhosts, "_addresses", lambda name: {"192.0.2.7" if name == "db" else "192.0.2.1"})
    assert (realhosts.is_host("db"), realhosts.is_host("web")) == (True, False)
