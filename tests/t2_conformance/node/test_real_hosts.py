"""How a node learns which names of services are those of real hosts."""

import asyncio

from xtreemos.node.services import realhosts
from xtreemos.node.services.realhosts import RealHosts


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


def test_a_resolver_that_answers_for_every_name_hides_no_service(monkeypatch):
    monkeypatch.setattr(realhosts, "_addresses", lambda name: {"192.0.2.7" if name == "db" else "192.0.2.1"})
    assert (realhosts.is_host("db"), realhosts.is_host("web")) == (True, False)
