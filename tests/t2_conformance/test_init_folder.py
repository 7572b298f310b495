"""Init asks again after a timeout of the job's working folder. strace makes the calls fail."""

import subprocess

import pytest

from xtreemos.foundation.jobd.launch import init_path


@pytest.mark.root
@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    ("call", "error", "options", "code"),
    [
        ("chdir", "ETIMEDOUT", [], 0),
        ("chdir", "EHOSTUNREACH", [], 0),
        ("mkdir", "ETIMEDOUT", ["--own-folder"], 0),
        ("chdir", "ETIMEDOUT", ["--file-timeouts"], 75),
        ("chdir", "ENOTCONN", [], 75),
    ],
)
def test_a_program_starts_after_a_timeout_of_its_folder(tmp_path, call, error, options, code):
    strace = ["strace", "-f", "-o", "/dev/null", "-e", f"inject={call}:error={error}:when=1..2"]
    init = [init_path(), "--beside", *options, "--cwd", tmp_path, "--", "pwd"]
    apart = ["unshare", "--pid", "--kill-child"]  # init takes every process that it sees for the job's
    done = subprocess.run([*apart, *strace, *init], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout.startswith(str(tmp_path))) == (code, not code), done.stderr
