"""SAGA for Java: its jar, and real programs against the real bridge. They use local files only; kits/BindingChecks.java has them."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from kits.java import CHECKS, compile_strictly
from xtreemos.adapters import java
from xtreemos.adapters.bridge import methods, server
from xtreemos.foundation.tools import ToolMissing

pytestmark = pytest.mark.needs("javac")
XOS = Path(sys.executable).with_name("xos")


@pytest.fixture(scope="module")
def jar(tmp_path_factory):
    env = {**os.environ, "XDG_DATA_HOME": str(tmp_path_factory.mktemp("data"))}
    return Path(subprocess.check_output([XOS, "batch", "path", "java"], env=env, text=True).removesuffix("\n"))


@pytest.fixture(scope="module")
def classpath(jar, tmp_path_factory):
    classes = tmp_path_factory.mktemp("classes")
    compile_strictly(classes, CHECKS, jar=jar)
    return f"{jar}:{classes}"


@pytest.fixture
def start(classpath, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    started = []

    def start(check, **variables):
        command = ["java", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-cp", classpath, "BindingChecks", check]
        env = {**os.environ, "PATH": f"{XOS.parent}:{os.environ['PATH']}", **variables}
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        started.append(subprocess.Popen(command, cwd=tmp_path, env=env, text=True, **pipes))
        return started[-1]

    yield start
    for program in started:
        with program:
            program.kill()


def test_the_sources_compile_without_a_warning(tmp_path):
    compile_strictly(tmp_path, *java.sources(), *(Path(__file__).parents[3] / "examples").rglob("*.java"))


def test_every_public_name_has_a_comment():
    text = "".join(source.read_text() for source in java.sources() if re.search(r"^public ", source.read_text(), re.MULTILINE))
    assert not re.findall(r"(?<!\*/)(?<!@Override)\n *((?:public|default) .*)", text)


def test_the_sources_use_every_method_and_error_of_the_bridge_and_no_other():
    text = "".join(source.read_text() for source in java.sources())
    used = {*re.findall(r'"([a-z]+\.[a-z_]+)"', text), *(f"new.{kind}" for kind in re.findall(r'create\("(\w+)"', text))}
    unused = {"bridge.hello", "object.get_type", "new.drmaa", "drmaa.ask"}
    assert used == {*methods.METHODS, server.FREE, server.TASK} - unused
    assert re.findall(r'case "(\w+)": return new \1\(', text) == [name for name in server.ERRORS if name != "NoSuccess"]


def test_the_jar_has_only_our_classes_for_java_11(jar):
    with zipfile.ZipFile(jar) as archive:
        manifest, *classes = archive.namelist()
        assert b"Automatic-Module-Name: xtreemos.saga\n" in archive.read(manifest)
        assert {(os.path.dirname(name), archive.read(name)[7]) for name in classes} == {("xtreemos/saga", 55)}


def test_only_the_first_use_of_these_sources_needs_a_jdk(jar, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("JAVA_HOME", raising=False)
    assert java.jar(jar.parents[1]) == jar
    monkeypatch.setattr(java, "sources", lambda: [CHECKS])
    with pytest.raises(ToolMissing, match="no javac"):
        java.jar(jar.parents[1])


def test_a_compiler_that_fails_is_quoted_and_leaves_no_jar(tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/javac").write_text("#!/bin/sh\necho 'invalid flag: --release' >&2; exit 2\n")
    (tmp_path / "bin/javac").chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with pytest.raises(ToolMissing, match="invalid flag: --release"):
        java.jar(tmp_path / "jars")
    assert not (tmp_path / "jars").exists()


@pytest.mark.parametrize(
    "check",
    [
        *("files", "names", "attributes", "errors", "tasks", "threads", "collected"),
        *("interruptedRead", "interruptedWait", "interruptedWrite", "deadBridge"),
    ],
)
def test_a_program_gets_what_it_expects(start, check):
    output, errors = start(check).communicate(timeout=90)
    assert (output, errors) == ("ok\n", ""), errors


@pytest.mark.parametrize(
    ("script", "said"),
    [
        (None, "put xos on the PATH, or name it in XOS_COMMAND"),
        ("exit 2", "has ended (exit code 2)"),
        ("echo Welcome; exec cat >/dev/null", "its output is no answer"),
    ],
    ids=["missing", "earlier-release", "no-bridge"],
)
def test_a_command_that_is_no_bridge_is_an_exception(start, tmp_path, script, said):
    if script:
        (tmp_path / "xos").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "xos").chmod(0o755)
    output, errors = start("noBridge", XOS_COMMAND=str(tmp_path / "xos")).communicate(timeout=90)
    assert (said in output, output.endswith("\nok\n"), errors) == (True, True, ""), output


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_bridge_outlives_its_thread_and_ends_with_the_program(start, is_killed):
    program = start("lifetime")
    assert program.stdout.readline().strip().isdigit()
    if is_killed:
        program.kill()
    assert program.communicate(timeout=90) == ("" if is_killed else "ok\n", "")  # the bridge holds standard error until it ends


BRIDGE_WITH_LOCAL_JOBS = """
import subprocess
from xtreemos import saga
from xtreemos.adapters.bridge import methods, server

class Local(saga.job.Job):
    state = saga.DONE
    def __init__(self, service, description):
        self.process = subprocess.Popen(description.executable, stdin=-1, stdout=-1, stderr=-1)
    def run(self): return self
    def wait(self, timeout): return self.process.wait() == 0
    def get_stdin(self): return self.process.stdin
    def get_stdout(self): return self.process.stdout
    def get_stderr(self): return self.process.stderr

methods.METHODS["service.create_job"] = methods.Method("description:description", "job", Local)
server.main()
"""


def test_the_streams_of_a_job_are_live_and_a_waiting_read_can_be_left(start, tmp_path):
    (tmp_path / "bridge").write_text(f"#!{sys.executable}{BRIDGE_WITH_LOCAL_JOBS}")
    (tmp_path / "bridge").chmod(0o755)
    output, errors = start("interactive", XOS_COMMAND=str(tmp_path / "bridge")).communicate(timeout=90)
    assert (output, errors) == ("ok\n", ""), errors
