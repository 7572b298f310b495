"""Programs that speak SAGA, as alice runs them: jobs from their description to their end, and the page's example."""

from __future__ import annotations

import re

import pytest

from kits.grid import ROOT

PAGE = (ROOT / "docs/use/saga.md").read_text()


@pytest.fixture
def program(grid):
    """Run a Python program of alice's on n1; return what it printed."""

    def run(text: str) -> list[str]:
        done = grid.sh(
            'rm -rf saga && mkdir saga && cd saga && python3 -c "$(cat)"; rc=$?; cd; rm -rf saga; exit $rc', stdin=text.encode()
        )
        assert done.returncode == 0, done
        return done.stdout.decode().splitlines()

    return run


@pytest.mark.story
@pytest.mark.parametrize(("text", "printed"), re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", PAGE, re.DOTALL))
def test_the_example_of_the_page_prints_what_it_says(program, text, printed):
    assert program(text) == printed.splitlines()


def test_a_job_from_its_description_to_its_end(program):
    lines = program("""
import signal
from xtreemos import saga
service = saga.job.Service("xos://demo/jobs")
job = service.create_job(saga.job.Description(executable="sh", arguments=["-c", "echo $A; echo b >&2; exec sleep 100"], environment={"A": "a b"}, candidate_hosts=["n2"], name="sleeper"))
print(job.state)
heard = []
watching = job.add_callback("job.state", lambda job, metric, value: heard.append(str(value)) or True)
job.remove_callback("job.state", job.add_callback("job.state", lambda *words: print("removed")))
job.run()
while not job.stdout or not job.stderr: pass
print(job.execution_hosts, job.stdout, job.stderr, job.wait(0.1))
same = saga.job.Service().get_job(job.id)
same.suspend()
while job.state != saga.SUSPENDED: pass
print(same.get_state())
same.resume()
while job.state != saga.RUNNING: pass
job.cancel()
print(job.wait(10.0), job.state, job.exit_code, job.termsig == signal.SIGTERM, job.get_attribute("Termsig"), job.finished > job.started)
job.cancel()
watching.join()
print(heard[0], heard[-1])
print([context.user_vo for context in saga.Session().list_contexts()])
""")
    assert lines == [
        "New",
        "['n2'] b'a b\\n' b'b\\n' False",
        "Suspended",
        "True Canceled None True 15 True",
        "Running Canceled",
        "['demo']",
    ]


def test_a_container_waits_for_jobs_and_failures_say_why(program):
    lines = program("""
from xtreemos import saga
service = saga.job.Service()
both = saga.TaskContainer()
for code in (0, 3):
    both.add(service.create_job(saga.job.Description(executable="sh", arguments=["-c", f"exit {code}"])))
both.run()
both.wait()
(left,) = both.tasks
print(left.state, left.exit_code)
for call in (left.rethrow, left.get_stdin, lambda: service.get_job("[x]-[jnosuch]"), saga.job.Service("xos://nosuch/jobs").list):
    try: call(); print("done")
    except saga.SagaException as error: print(type(error).__name__, error)
""")
    assert lines[0] == "Failed 3"
    assert lines[1] == "IncorrectState the job failed (failed, exit code 3)"
    assert lines[2].startswith("NotThere Job.get_stdin is not there")
    assert lines[3].startswith("DoesNotExist")
    assert lines[4].split()[0] in {"AuthenticationFailed", "BadParameter"}


def test_jobs_are_cancelled_although_some_have_ended_by_themselves(program):
    lines = program("""
from xtreemos.errors import XosError
from xtreemos.jobs import Jobs, Wanted
jobs = Jobs()
ids = [jobs.submit(Wanted(["sleep", seconds]))[0] for seconds in ("0", "100")]
jobs.wait(ids[:1])
jobs.cancel(ids)
jobs.wait(ids)
print(*(jobs.look()[one].state for one in ids))
print(jobs.wait(ids[0], check=True), jobs.wait(ids[1]))
try: jobs.wait(ids, check=True)
except XosError as error: print(error.code, ids[1] in error.message)
try: jobs.cancel(["jnosuch", *ids])
except XosError as error: print("jnosuch" in error.message)
""")
    assert lines == ["done cancelled", "True True", "job-failed True", "True"]


def test_what_only_this_system_has(program, grid):
    job = grid.out("xos sub -- sh -c 'exit 3'").strip()
    lines = program(f"""
from xtreemos import xosaga
print(xosaga.vos(), [(one.user, one.state) for one in xosaga.members()])
job = "{job}"
while "exit" not in xosaga.why(job): pass
print(xosaga.why(job))
for call in (lambda: xosaga.nodes("cpus>>1"), lambda: xosaga.why("jnosuch"), lambda: xosaga.audit("other")):
    try: call()
    except xosaga.XosError as error: print(error.exit_code)
""")
    assert lines == ["['demo'] [('alice', 'active'), ('bob', 'active')]", "failed with exit code 3", "2", "1", "77"]


def test_errors_reach_a_program_with_their_codes(program):
    """The second error comes from the native front, the others from the agent."""
    lines = program("""
from xtreemos.errors import XosError
from xtreemos.jobs import Jobs, Wanted
jobs = Jobs()
[job] = jobs.submit(Wanted(["sh", "-c", "echo ${XOS_JSON_ERRORS-unset}"]))
jobs.wait([job])
jobs.cancel([job])
print(jobs.output(job)[0].decode().strip())
for fail in (lambda: jobs.send(15, [job]), Jobs("other").look, lambda: jobs.wait(["j" + "a" * 12]), lambda: jobs.ask("ps", "--bogus")):
    try:
        fail()
    except XosError as error:
        print(error.code, error.exit_code, error.fault)
""")
    assert lines == ["unset", "job-ended 1 caller", "not-logged-in 69 environment", "no-such-job 1 caller", "usage 2 caller"]
