"""Adds `--folder` for the owner's folders that hold a job's working directory, program or modules."""

from __future__ import annotations

import dataclasses
import time
from typing import Final

from xtreemos.aem import folders
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.submission.description import working_folder
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.discovery.need import SOME, Need
from xtreemos.aem.discovery.nodes import GATHER_S, NodePool
from xtreemos.aem.jobspec import both, is_everywhere
from xtreemos.errors import TryLater, Unreachable
from xtreemos.foundation.words import text_of

REMEMBER_S: Final = 30.0
ASKED_MAX: Final = 16  # paths in one query
_NO_FOLDERS: Final = ("/usr", "/bin", "/sbin", "/etc", "/opt", "/nix", "/gnu", "/run", "/tmp", "/var/tmp", "/xos")  # noqa: S108


class ImpliedFolders:
    """Asks which folders the nodes show. A node applies the same rule by itself, so a missing answer only affects placement."""

    def __init__(self, vo: str, user: str, pool: NodePool) -> None:
        self._vo = vo
        self._user = user
        self._pool = pool
        self._answers: dict[str, tuple[float, set[str]]] = {}

    async def resolved(self, chosen: JobDefinition, hello: Hello) -> JobDefinition:
        """Return the definition with its implied folders. A job in the grid's files, with the node's software, causes no query."""
        if chosen.again or chosen.resume or chosen.into:
            return chosen
        cwd = working_folder(chosen.cwd or hello.environment.get("XOS_CWD", ""), text_of(hello.cwd))
        paths = [
            path
            for path in folders.paths_used(cwd, chosen.argv, {} if chosen.image_ref else hello.environment)
            if not is_everywhere(path, self._user, self._vo) and not folders.is_in(path, (*_NO_FOLDERS, *chosen.folders))
        ]
        asked = sorted({one for path in paths for one in folders.holders_of(path)}, key=lambda one: (one.count("/"), one))
        if not asked:
            return chosen
        shown = await self._shown(both(chosen.node and f"node=={chosen.node}", folders.any_of(asked[:ASKED_MAX])))
        # The innermost folder also matches the nodes that show one above it.
        implied = (next((one for one in folders.holders_of(path) if one in shown), "") for path in paths)
        return dataclasses.replace(chosen, folders=tuple(dict.fromkeys((*chosen.folders, *filter(None, implied)))))

    async def _shown(self, query: str) -> set[str]:
        now_s = time.monotonic()
        self._answers = {one: row for one, row in self._answers.items() if now_s - row[0] < REMEMBER_S}
        if query not in self._answers:
            try:
                nodes = await self._pool.ask(query, SOME, GATHER_S, Need(limit=SOME, enough=SOME))
            except (TryLater, Unreachable):  # the search for a node reports the outage
                nodes = []
            lists = (one.facts.get(folders.FACT) for one in nodes)
            self._answers[query] = now_s, {str(path) for paths in lists if isinstance(paths, list) for path in paths}
        return self._answers[query][1]
