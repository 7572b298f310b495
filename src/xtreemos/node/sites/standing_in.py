"""Questions for a core node that a head answers instead, while it is cut off from them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.sites import CORE_SITE

log = logging.getLogger(__name__)

OUTAGE_S: Final = 600.0
"""For this time after a head has stood in, it is asked first, which saves the timeout of each core node."""


def stands_in(runtime: VoRuntime) -> bool:
    """Return False on a core node, and True on a head that is cut off from them. Any other node raises NotFound."""
    if runtime.is_cut_from(CORE_SITE):
        return True
    runtime.require_core()
    return False


class CoreOrHead:
    """The asking side."""

    def __init__(self) -> None:
        self._stood_in_s: dict[tuple[str, str], float] = {}
        """By VO and site."""

    async def ask(self, runtime: VoRuntime, site: str, method: str, params: Mapping[str, Any]) -> Any:
        """Call a core node, or else a head of `site`. Raises the error of the core nodes: only their refusal is final."""
        if site not in runtime.sites:
            return await runtime.ask_core(method, params)
        is_recent = time.monotonic() - self._stood_in_s.get((runtime.vo, site), -math.inf) < OUTAGE_S
        is_outage = is_recent or runtime.is_cut_from(CORE_SITE)
        if is_outage and (answer := await self._ask_head(runtime, site, method, params)) is not None:
            return answer
        try:
            return await runtime.ask_core(method, params)
        except XosError as error:
            if is_outage or not error.retry or (answer := await self._ask_head(runtime, site, method, params)) is None:
                raise
            return answer

    async def _ask_head(self, runtime: VoRuntime, site: str, method: str, params: Mapping[str, Any]) -> Any:
        try:
            answer = await runtime.ask_site(site, method, params)
        except XosError as error:
            log.info("site %s does not answer %s in place of the core nodes: %s", site, method, error)
            self._stood_in_s.pop((runtime.vo, site), None)
            return None
        self._stood_in_s[runtime.vo, site] = time.monotonic()
        return answer
