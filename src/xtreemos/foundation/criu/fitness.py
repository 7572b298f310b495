"""Whether a machine can save programs at all, and whether it can go on with what another one has saved."""

from __future__ import annotations

import functools
import platform
import re
import subprocess
from pathlib import Path

import msgspec

from xtreemos.foundation import tools
from xtreemos.foundation.doctor import CRIU_LEAST, version_of
from xtreemos.foundation.facts import os_name
from xtreemos.foundation.jobd.container import PRELOAD

ASK_S = 10.0
INSTRUCTIONS = re.compile(r"s?sse|avx|amx|fma|bmi|f16c|v?aes|v?pclmul|sha_|gfni|adx|abm|popcnt|movbe|movdir|rdrand|rdseed|rdpid|xsave|rtm|fsgsbase")
"""Flags of a processor that a program may have looked at when it began, and goes by since."""


class Machine(msgspec.Struct, frozen=True):
    """What of a machine is in the memory of its programs: processor, C library and the like, kernel."""

    arch: str
    os: str
    kernel: tuple[int, ...]
    flags: frozenset[str]


@functools.cache
def this_machine() -> Machine:
    """Return what this one is."""
    said = re.search(r"^(flags|Features)\s*:(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    is_arm = said is not None and said[1] == "Features"  # arm64 lists only the features that programs can use
    flags = frozenset(flag for flag in (said[2].split() if said else ()) if is_arm or INSTRUCTIONS.match(flag))
    return Machine(platform.machine(), os_name(), version_of(platform.release())[:2], flags)


def misfit(saved_on: Machine, here: Machine) -> str:
    """Say why a program that was saved on one machine cannot go on on the other; "" if nothing speaks against it. Pure."""
    if saved_on.arch != here.arch:
        return f"its processor is {here.arch}, not {saved_on.arch}"
    if saved_on.os != here.os:
        return f"it runs {here.os}, not {saved_on.os}"
    if here.kernel < saved_on.kernel:
        return "its kernel {} is older than {}".format(*(".".join(map(str, one.kernel)) for one in (here, saved_on)))
    lacking = sorted(saved_on.flags - here.flags)
    return f"its processor lacks {', '.join(lacking[:4])}" if lacking else ""


def trouble() -> str:
    """Say why this machine cannot save programs; "" if it has all for that. Blocks: it asks the tools."""
    try:
        crun, criu = (
            subprocess.run([path, "--version"], capture_output=True, text=True, check=True, timeout=ASK_S).stdout
            for path in (tools.crun_path(), tools.criu_path())
        )
    except (tools.ToolMissing, OSError, subprocess.SubprocessError):
        return "it has no CRIU that works"
    if "+CRIU" not in crun or version_of(criu) < CRIU_LEAST or tools.native(PRELOAD) is None:
        return "its crun or CRIU is too old"
    return ""
