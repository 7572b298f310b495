"""Init lets the processes of a batch job handle the SIGTERM that has killed their script."""

import subprocess

import pytest

from xtreemos.foundation.jobd.launch import init_path

pytestmark = pytest.mark.root

STEP = "trap '' TERM; kill -$1 $PPID; sleep 0.7; echo saved"


@pytest.mark.parametrize(("options", "number", "output"), [(["--grace"], 15, "saved\n"), ([], 15, ""), (["--grace"], 2, "")])
def test_only_a_batch_script_that_sigterm_has_killed_is_outlived(options, number, output):
    apart = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    script = ["sh", "-c", 'sh -c "$0" step $1 & exec sleep 30', STEP, str(number)]
    done = subprocess.run(
        [*apart, init_path(), "--outlive", *options, "--", *script], capture_output=True, text=True, timeout=4, check=False
    )
    assert (done.returncode, done.stdout) == (128 + number, output), done.stderr
