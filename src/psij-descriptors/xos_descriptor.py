"""Tells PSI/J of the executor `xos`: it looks for this folder beside all packages."""

from packaging.version import Version
from psij.descriptor import Descriptor

from xtreemos import __version__

__PSI_J_EXECUTORS__ = [
    Descriptor(name="xos", nice_name="XtreemOS", version=Version(__version__), cls="xtreemos.adapters.psij_xos.XosJobExecutor"),
]
