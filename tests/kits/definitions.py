"""Jobs from command lines, without a grid."""

import dataclasses
import shlex

from xtreemos.aem import options
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.definition import changes, conflicts
from xtreemos.aem.definition.compiler import recompiled
from xtreemos.aem.definition.legacy import definition_of
from xtreemos.images.model import NODE, ImageRef

CALLER = Hello((), cwd=b"/home/alice.demo")


def resolved(job):
    """Give a definition the image that it names."""
    return job if job.image in ("", NODE) else dataclasses.replace(job, image_ref=ImageRef("v", "0" * 64, "x86_64", job.image))


def spec_of(job, command="sub"):
    """Return the job of a definition or a command line."""
    job = options.parse(command, shlex.split(job)) if isinstance(job, str) else job
    return describe(resolved(job), CALLER, "demo", "alice", detached=command == "sub")


def repeated(spec, words=""):
    """Return a job as `xos sub --again WORDS` changes it."""
    asked, earlier = options.parse("sub", ["--again", *shlex.split(words), "--", spec.job]), definition_of(spec)
    changes.check(asked)
    job = resolved(changes.changed(earlier, asked))
    return recompiled(spec, conflicts.settled(job, detached=True, is_resolved=True, earlier=earlier))
