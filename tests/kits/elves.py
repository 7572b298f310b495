"""ELF files for tests."""

from __future__ import annotations

import struct


def foreign_program() -> bytes:
    """Return the header of a static program for RISC-V, on which no test runs."""
    return b"\x7fELF\2\1\1" + bytes(9) + struct.pack("<HHIQQQIHHHHHH", 2, 243, 1, 0, 64, 0, 0, 64, 56, 0, 64, 0, 0)
