"""A plain `sync` reaches the node's mount, wherever a member types it."""

import os

import pytest

from instruments.fsgrid import ask

pytestmark = [pytest.mark.story, pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]


def test_sync_reaches_the_mount_from_jobs_batch_scripts_and_logins(grid):
    def requests():
        return ask(grid.file("n2", "/run/xtreemos/fs/demo/mount.sock"), "fs.status")["requests"].get("IOCTL", 0)

    grid.out("xos ssh-config >/tmp/t5-sync-ssh; r true")
    for command in (
        "r sync",
        "xos batch slurm sbatch -W -w n2 -o /dev/null <<<$'#!/bin/bash -l\\nsync'",
        "ssh -F /tmp/t5-sync-ssh n2 sync",
        "ssh -F /tmp/t5-sync-ssh n2 bash -lc sync",
    ):
        before = requests()
        grid.out(command)
        assert requests() > before, command
