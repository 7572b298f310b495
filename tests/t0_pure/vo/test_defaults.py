"""Which default limits a member gets."""

import asyncio

import pytest

from kits.vo import ROOT, World
from xtreemos.vo import defaults
from xtreemos.vo.cda import BadParams
from xtreemos.vo.errors import NoSuchMember
from xtreemos.vo.model import DefaultLimits


def test_a_member_gets_the_smallest_default_of_the_groups_or_else_the_vos(tmp_path):
    world = World(tmp_path)

    async def change(group, **limits):
        await world.cda.call("set_defaults", ROOT, {"group": group, **limits})
        return await defaults.of_member(world.cda.desk, "bob")

    async def work():
        await world.member("bob")
        await world.cda.call("set_groups", ROOT, {"user": "bob", "groups": ["ml", "students"]})
        assert await change("", cpus=2, wall_s=60) == DefaultLimits(2, None, 60)
        assert await change("ml", cpus=8, memory_bytes=1 << 30) == DefaultLimits(8, 1 << 30, 60)
        assert await change("students", cpus=4) == DefaultLimits(4, 1 << 30, 60)
        assert await change("ml", memory_bytes=None) == DefaultLimits(4, None, 60)
        assert await change("students", cpus=None) == DefaultLimits(8, None, 60)
        with pytest.raises(NoSuchMember):
            await change("studnets", cpus=1)
        with pytest.raises(BadParams):
            await change("", cpus=0)

    asyncio.run(work())
