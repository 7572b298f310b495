"""Turns a batch script into a submission, as `xos batch sbatch` does, and has the templates for new scripts."""

from __future__ import annotations

import dataclasses
import os
import shlex
from typing import Final

from xtreemos.adapters.batch import slurm
from xtreemos.adapters.batch.options import Answered
from xtreemos.adapters.batch.words import Grid, Order
from xtreemos.aem.agent.commands.scripts import DIRECTIVE
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.console.pages.run import check_image
from xtreemos.errors import UsageError
from xtreemos.foundation import documents
from xtreemos.foundation.paths import is_personal_session
from xtreemos.jobs.client import submission_of
from xtreemos.names import check_reservation


def _script(options: str, commands: str) -> str:
    return "#!/bin/bash\n" + "".join(f"#SBATCH {one}\n" for one in f"{options} --time=00:10:00".split()) + f"\n{commands}\n"


TEMPLATES: Final = {
    "One job": _script("--cpus-per-task=1 --mem=500M", 'echo "Hello from $(hostname)"'),
    "An array of tasks": _script("--array=1-4 --cpus-per-task=1 --mem=500M", 'echo "This is task $SLURM_ARRAY_TASK_ID"'),
    "Several machines": _script("--nodes=2 --ntasks-per-node=1 --mem=500M", "srun hostname"),
    "A GPU": _script("--gpus=1 --cpus-per-task=1 --mem=4G", "nvidia-smi"),
}


def order_of(path: str, data: bytes, arguments: str, *, caller: Hello, grid: Grid, reservation: str = "") -> Order:
    """Return the job of `sbatch ./SCRIPT ARGUMENTS` in the script's folder. Blocks while it asks `grid`. Raises UsageError.

    The job makes the agent, which runs outside the sandbox, import no image and copy no folder.
    """
    folder, name = os.path.split(path)
    if (systems := DIRECTIVE.findall(data)) and b"SBATCH" not in systems:
        raise UsageError(f"the console does not obey #{systems[0].decode()} lines", "use #SBATCH lines, or `xos batch`")
    chosen = [f"--reservation={check_reservation(reservation)}"] if reservation else []
    try:
        words = [*chosen, f"./{name}", *shlex.split(arguments)]
    except ValueError as error:
        raise UsageError("the arguments have a quotation mark that is not closed") from error
    try:
        order = slurm.sbatch(words, documents.script_of(data, name), folder, caller.environment, grid)
    except Answered as error:
        raise UsageError("the script asks for the help or version of sbatch", "remove that line") from error
    if order.test_only:
        raise UsageError("the script has --test-only, so it was not submitted")
    check_image(order.wanted.image or "")
    cwd = os.path.join(folder, order.wanted.cwd) if order.wanted.cwd else folder
    return dataclasses.replace(order, wanted=dataclasses.replace(order.wanted, cwd=cwd))


def params_of(order: Order, caller: Hello, vo: str) -> dict[str, object]:
    """Return the parameters of the agent's `jobs.submit`."""
    extras, words, text, env = submission_of(order.wanted, caller.environment, is_personal=is_personal_session(vo))
    rows = tuple(os.fsencode(f"{name}={value}") for name, value in env.items())
    if any(word != word.encode(errors="replace").decode() for word in (*extras, *words)):
        raise UsageError("the script's path or options are not UTF-8 text")
    return {"words": [*extras, *words], "stdin": text, "caller": dataclasses.replace(caller, env=rows)}
