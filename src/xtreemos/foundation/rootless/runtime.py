"""Starts jobs through `native/tether.c`: by crun in a user namespace, or as plain processes."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from xtreemos.foundation.jobd.container import Runtime, job_folder
from xtreemos.foundation.jobd.model import StartFailed, StartRequest
from xtreemos.foundation.rootless import bundles
from xtreemos.foundation.rootless.trees import ProcessTrees


def crun_words(crun: Path, state_dir: Path, bundle: Path) -> list[str]:
    """Rewrite a bundle for a user namespace, and return the beginning of the command that runs it."""
    file, score = bundle / "config.json", int(Path("/proc/self/oom_score_adj").read_text())
    config = bundles.in_user_namespace(json.loads(file.read_bytes()), uid=os.getuid(), gid=os.getgid(), oom_score=score)
    file.write_bytes(json.dumps(config, ensure_ascii=False).encode())
    return [str(crun), "--root", str(state_dir), "--cgroup-manager", "disabled", "run", "--no-new-keyring"]


@dataclass(frozen=True, slots=True)
class Tethered(Runtime):
    """The runtime of a node without root. `sandboxer` is crun; None for plain processes."""

    trees: ProcessTrees
    sandboxer: Path | None

    def argv(self, request: StartRequest, *, join: Sequence[str], console: str | None) -> list[str]:  # noqa: ARG002  # the interface
        if request.restore is not None:
            raise StartFailed("a node without root cannot restore a job")
        folder, bundle = job_folder(request), Path(request.bundle)
        (folder / "pid").unlink(missing_ok=True)
        tether = [str(self.init.with_name("tether")), str(folder)]
        if self.sandboxer is not None:
            crun = crun_words(self.sandboxer, self.state_dir, bundle)
            return [*tether, "runtime", *crun, *self.run_options(request, console), request.container]
        (folder / "order").write_bytes(bundles.plain_order(json.loads((bundle / "config.json").read_bytes())))
        return [*tether, "plain", str(self.init), *([console] if console else [])]

    def program_fds(self) -> dict[int, int]:
        return {}

    def follow(self, request: StartRequest, init: int) -> int:
        self.trees.note(request.job, init)
        return int((job_folder(request) / "keeper").read_text())
