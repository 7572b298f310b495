"""A restart opens a job's files with its user's rights. `test_jobd_restore.py` has the forged images."""

import pytest

from kits.moves import run

CLOSED = "/etc/t5-closed"
SAVE = """
mkdir folder; echo mine >folder/note; chmod 600 folder/note
xos run -n --node n2 -- sh -c 'exec 3<folder/note; echo $XOS_JOB >job; until [ -e ../go ]; do sleep 0.05; done; echo read $(cat <&3)' >/dev/null 2>&1 &
saved=$(xos checkpoint $(job_of)); xos kill -9 $(cat job); wait $! || :
echo $PWD $saved
"""


@pytest.fixture(autouse=True)
def _closed_folder(grid):
    """A file that only root may read, with the size and mode of the job's own: CRIU compares both."""
    for node in ("n1", "n2"):
        grid.out(f"mkdir -p {CLOSED}; cd {CLOSED}; echo root >note; chmod 600 note", user=None, node=node)
    grid.out("rm -f moves/go")
    yield
    grid.kill_all()
    for node in ("n1", "n2"):
        grid.out(f"rm -r {CLOSED}", user=None, node=node)


def restart(grid, saved):
    """Return all that the restarted job and the commands about it print."""
    return grid.sh(f"exec 2>&1; touch moves/go; xos restart {saved}; xos checkpoint --remove {saved}").stdout.decode()


def test_a_restart_is_refused_if_a_saved_path_has_come_to_lead_to_a_closed_file(grid):
    folder, saved = run(grid, SAVE).split()
    grid.out(f"cd {folder}; rm -r folder; ln -s {CLOSED} folder")
    said = restart(grid, saved)
    assert "read root" not in said
    assert "Permission denied" in said
