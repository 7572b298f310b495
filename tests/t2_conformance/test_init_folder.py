"""Init asks again after a timeout of the job's working folder. strace makes the calls fail."""

import subprocess

import pytest

from xtreemos.foundation.jobd.launch import init_path

pytestmark = [pytest.mark.root, pytest.mark.needs("strace")]


def start(fault, folder, *options):
    strace = ["strace", "-f", "-o", "/dev/null", "-e", f"inject={fault}"]
    init = [init_path(), "--beside", *options, "--cwd", folder, "--", "pwd"]
    apart = ["unshare", "--pid", "--kill-child"]  # init takes every process that it sees for the job's
    return subprocess.run([*apart, *strace, *init], capture_output=True, text=True, timeout=30, check=False)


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
    done = start(f"{call}:error={error}:when=1..2", tmp_path / "not-yet" if call == "mkdir" else tmp_path, *options)
    assert (done.returncode, done.stdout.startswith(str(tmp_path))) == (code, not code), done.stderr


def test_a_job_takes_the_folder_that_its_mkdir_has_made_despite_a_timeout(tmp_path):
    (tmp_path / "job").mkdir()
    assert start("mkdir:error=ETIMEDOUT:when=2", tmp_path, "--own-folder").stdout == f"{tmp_path}/job\n"
