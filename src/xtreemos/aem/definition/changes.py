"""The changes that `xos sub --again` makes to the definition of an earlier job."""

from __future__ import annotations

from dataclasses import replace

from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.table import OPTIONS
from xtreemos.errors import UsageError
from xtreemos.images.model import MINE


def check(asked: JobDefinition) -> None:
    """Refuse the options that would make another program of the job."""
    if fixed := [option.shown for option in OPTIONS if not option.again and option.is_set(asked)]:
        raise UsageError(
            f"--again runs the same program with the same variables: {', '.join(fixed)} cannot be changed",
            "for another one write: xos sub [OPTIONS] -- PROGRAM ARGUMENTS",
        )


def changed(earlier: JobDefinition, asked: JobDefinition, *, is_step: bool = False) -> JobDefinition:
    """Return a definition with the options of a command line, and without its reservation, which may be over.

    The result has yet to be resolved and settled. `is_step`: the job belongs to a flow, whose digest and script would be wrong
    after some changes.
    """
    fields = {option.field: getattr(asked, option.field) for option in OPTIONS if option.again and option.field in asked.given}
    if is_step and fields.keys() & {"image", "keep_s"}:
        raise UsageError(
            "--again changes neither --image nor --checkpoint-every of a flow's step", "edit the flow's file, and run `xos flow`"
        )
    if "gpus" in fields or asked.gpu_count:
        fields |= {"gpus": asked.gpu_count, "gpu_query": asked.gpu_query}
    if "image" in fields:
        fields |= {"image_ref": None, "link": earlier.link if asked.image == MINE else None}
    fields["defaulted"] = tuple(name for name in earlier.defaulted if name not in fields)
    return replace(earlier, **{"reservation": "", **fields})
