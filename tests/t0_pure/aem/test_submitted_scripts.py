"""What `xos sub` says of a script that will not do what its author expects."""

import asyncio
import os

from xtreemos.aem.agent.commands import scripts


def warnings(argv, folder):
    return asyncio.run(scripts.warnings(argv, folder))


def test_directives_and_windows_line_ends_are_named(tmp_path):
    (tmp_path / "sb").write_bytes(b"#!/bin/sh\n#SBATCH -a 1-3\n")
    (tmp_path / "win").write_bytes(b"#!/bin/sh\r\n")
    os.mkfifo(tmp_path / "pipe")
    folder = bytes(tmp_path)
    ignored = "the #SBATCH lines of ./sb are ignored; `xos batch sbatch ./sb` obeys them"
    assert warnings(["./sb"], folder) == warnings(["bash", "./sb"], folder) == [ignored]
    assert "Windows line ends" in warnings(["./win"], folder)[0]
    assert [warnings(argv, folder) for argv in (["sb"], ["./pipe"], ["./none"], ["cat", "./sb"], ["sh"])] == [[]] * 5
