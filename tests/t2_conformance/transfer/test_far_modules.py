"""A far end has only the modules that its client sends."""

import subprocess
import sys

import pytest

from xtreemos.images import far as images
from xtreemos.remotefs import dbconflicts, settling
from xtreemos.remotefs.cp import driver
from xtreemos.transfer import launch
from xtreemos.transfer.copies import far as copies
from xtreemos.transfer.copies import recorded

LISTS = {
    "images": images.MODULES,
    "copied folders": recorded.MODULES,
    "copied folders of release 0.4": copies.MODULES,
    "cp": driver.MODULES + driver.COPIER_MODULES,
    "settling": settling.MODULES,
    "conflicts": dbconflicts.MODULES,
}


@pytest.mark.parametrize("name", LISTS)
def test_the_sent_modules_import_no_other_module_of_ours(name):
    unpacking = launch.program(tuple(LISTS[name])).decode().partition("serving.main")[0]
    imports = ";".join(f"import {module}" for module in LISTS[name])
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", f"import sys;{unpacking}{imports}"], check=False, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
