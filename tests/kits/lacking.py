"""The names that Debian's Python has and conda-forge's lacks, and a way to take them from any Python."""

from __future__ import annotations

import re

LACKING = re.compile(
    r"os\.(memfd_create|pidfd_open|copy_file_range|P_PIDFD|PIDFD_\w+|MFD_\w+|RWF_\w+)"
    r"|signal\.pidfd_send_signal"
    r"|fcntl\.(F_ADD_SEALS|F_GET_SEALS|F_SEAL_\w+)"
    r"|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP|IPV6_DONTFRAG|IPV6_PATHMTU|IPV6_RECVPATHMTU)"
    r"|select\.EPOLLEXCLUSIVE"
    r"|mmap\.MADV_FREE"
)
"""Bluetooth, CAN and other protocols that we will never use are left out."""

REMOVE = (
    "import fcntl, mmap, os, re, select, signal, socket; "
    'exec("for module in (fcntl, mmap, os, select, signal, socket):\\n for name in list(vars(module)):\\n'
    f"  if re.fullmatch(pattern, module.__name__ + '.' + name): delattr(module, name)\", dict(locals(), pattern={LACKING.pattern!r}))"
)
"""One line of Python that removes these names; it also works as a line of a .pth file."""
