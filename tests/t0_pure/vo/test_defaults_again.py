"""A job that is submitted again keeps its limits."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem import options
from xtreemos.aem.agent.runs.core import AgentCore


@pytest.mark.parametrize(("is_new", "cpus"), [(True, 2), (False, None)])
def test_only_a_new_job_gets_default_limits(is_new, cpus):
    core = AsyncMock(tickets=None, own_job=None)
    core.registry.defaults.return_value = Mock(stated=lambda: {"cpus": 2})
    core.registry.standing_on.return_value = ""
    core.imaging.resolved.side_effect = core._folders.resolved.side_effect = lambda job, *_more, **_named: job
    core._file_work.resolved.side_effect = lambda job: job
    assert asyncio.run(AgentCore.resolved(core, options.parse("sub", ["--", "fit"]), None, is_new=is_new)).cpus == cpus
