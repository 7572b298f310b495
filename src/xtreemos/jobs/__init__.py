"""Jobs of the grid for programs: submit, look, wait, cancel.

    from xtreemos.jobs import Jobs, Wanted

    jobs = Jobs()
    [job] = jobs.submit(Wanted(["python3", "fit.py"], name="fit", cpus=2, stdout="fit.log"))
    if jobs.wait([job], timeout_s=3600):
        print(jobs.look()[job].state)

`model.py` says what a job is and has the one table of states, `script.py` writes what the job's shell does, `client.py` speaks to the grid by the
command `xos`, as a user does. The interfaces of other systems (xtreemos.adapters) are mappings onto these words.
"""

from xtreemos.jobs.client import JobFailed, Jobs
from xtreemos.jobs.model import Ahead, Cap, Job, State
from xtreemos.jobs.script import Wanted

__all__ = ["Ahead", "Cap", "Job", "JobFailed", "Jobs", "State", "Wanted"]
