"""How long the console's pages take with 10,000 jobs, 10,000 members and 1,000 machines.

    .venv/bin/python bench/console_pages.py

Jobs and members are real: separate queued jobs and invited members in a lab of two nodes. The machines are copies of one node's
answer, so the figures leave out the time in which a thousand nodes would answer. Client and console share one process.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import statistics
import subprocess
import sys
import time
from typing import Any

import aiohttp
from yarl import URL

from kits.grid import own_lab
from xtreemos.console import local
from xtreemos.console.agent import Agent
from xtreemos.console.session import Session
from xtreemos.console.snapshots import Snapshots
from xtreemos.foundation.daemon import tune_collector
from xtreemos.foundation.paths import agent_dir

JOBS, MEMBERS, MACHINES = 10_000, 10_000, 1000
AT_ONCE = 8
REQUESTS, PAUSE_S = 20, 0.2


class WithManyMachines(Agent):
    """Adds copies of the first node to both lists of nodes."""

    async def rows(self, kind: type, method: str, params: object = None) -> Any:
        rows, result = await super().rows(kind, method, params)
        if method == "jobs.nodes":
            rows += [dataclasses.replace(rows[0], node=f"m{number}") for number in range(len(rows), MACHINES)]
        return rows, result

    async def cda(self, method: str, /, **params: object) -> Any:
        answer = await super().cda(method, **params)
        if method == "node_list":
            rows = answer["nodes"]
            rows += [rows[0] | {"node": f"m{number}", "site": f"s{number % 50}"} for number in range(len(rows), MACHINES)]
        return answer


async def fill(session: Session, first: int) -> str:
    for number in range(first, JOBS, AT_ONCE):
        words = ["--begin=7d", "--cwd=home", "--", "echo", f"case-{number}"]
        made = await session.agent.call("jobs.submit", {"words": words, "caller": session.caller()})
    for number in range(first, MEMBERS, AT_ONCE):
        await session.agent.cda("invite", user=f"user{number}")
    return made["jobs"][0]


async def measure() -> None:
    tune_collector()  # as `xos console` does
    session = await Session.of(WithManyMachines(agent_dir() / "agent.sock"))
    job, *_ = await asyncio.gather(*(fill(session, first) for first in range(AT_ONCE)))
    async with local.serving(session, 0, lambda _link: None) as link:
        url, jar = URL(link), aiohttp.CookieJar(unsafe=True)
        options = {"headers": {"Host": url.authority}, "cookie_jar": jar, "raise_for_status": True}
        async with aiohttp.ClientSession(f"http://127.0.0.1:{url.port}", **options) as client:

            async def took_ms(path: str) -> float:
                await asyncio.sleep(PAUSE_S)  # so that some requests meet the renewal of a snapshot
                began_s = time.perf_counter()
                await (await client.get(path)).read()
                return 1000 * (time.perf_counter() - began_s)

            await took_ms(url.path_qs)
            print("| page | nothing cached, ms | median | slowest |\n|---|---:|---:|---:|")
            for path in (
                "/",
                "/jobs",
                "/jobs?q=case-77",
                f"/jobs/{job}",
                "/machines",
                "/people",
                "/people?q=77",
                "/usage",
                "/audit",
            ):
                await session.snapshots.close()
                session.snapshots = Snapshots()
                first, *later = [await took_ms(path) for _ in range(1 + REQUESTS)]
                print(f"| `{path}` | {first:.0f} | {statistics.median(later):.0f} | {max(later):.0f} |", flush=True)


def main() -> None:
    with own_lab(f"bench-{os.getpid()}-console", "--nodes", "2", "--core", "1") as lab:
        subprocess.run(lab.inside("n1", lab.python, os.path.abspath(__file__), "--inside", user="alice"), env=lab.env, check=True)


if __name__ == "__main__":
    asyncio.run(measure()) if sys.argv[1:] == ["--inside"] else main()
