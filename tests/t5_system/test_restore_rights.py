"""A restore opens a job's files with its user's rights, and follows no link that has taken a saved path's place."""

import pytest

from kits.moves import run

CLOSED = "/etc/t5-closed"
SAVE = """
mkdir folder; echo mine >folder/note; chmod 600 folder/note
xos run -n --node n2 -- sh -c '{opening}; echo $XOS_JOB >job; until [ -e ../go ]; do sleep 0.05; done; {using}' >/dev/null 2>&1 &
saved=$(xos checkpoint $(job_of)); xos kill -9 $(cat job); wait $! || :
echo $PWD $saved
"""


@pytest.fixture(autouse=True)
def _closed_folder(grid):
    """A file that only root may read, with the size and mode of the job's own: CRIU compares both."""
    for node in ("n1", "n2"):
        grid.out(f"mkdir -p {CLOSED}; cd {CLOSED}; echo root | tee note >open; chmod 600 note", user=None, node=node)
    grid.out("rm -f moves/go")
    yield
    grid.kill_all()
    for node in ("n1", "n2"):
        grid.out(f"rm -r {CLOSED}", user=None, node=node)


def restart(grid, saved):
    """Return all that the restarted job and the commands about it print."""
    return grid.sh(f"exec 2>&1; touch moves/go; xos restart {saved}; xos checkpoint --remove {saved}").stdout.decode()


@pytest.mark.parametrize("change", [f"ln -sf {CLOSED}/note folder/note", f"rm -r folder; ln -s {CLOSED} folder"])
def test_a_restore_is_refused_if_a_saved_path_has_become_a_link(grid, change):
    folder, saved = run(grid, SAVE.format(opening="exec 3<folder/note", using="echo read $(cat <&3)")).split()
    grid.out(f"cd {folder}; {change}")
    said = restart(grid, saved)
    assert "read root" not in said
    assert "Too many levels of symbolic links" in said


def test_a_restore_is_refused_if_the_user_may_not_open_a_saved_file_here(grid):
    grid.out(f"chmod 644 {CLOSED}/open", user=None, node="n2")
    _folder, saved = run(grid, SAVE.format(opening=f"exec 3<{CLOSED}/open", using="echo read $(cat <&3)")).split()
    for node in ("n1", "n2"):
        grid.out(f"chmod 700 {CLOSED}", user=None, node=node)
    said = restart(grid, saved)
    assert "read root" not in said
    assert "Permission denied" in said


def test_a_read_only_file_of_the_users_own_stays_open_for_writing(grid):
    opening = "exec 3>/dev/shm/mine; chmod 444 /dev/shm/mine"
    _folder, saved = run(grid, SAVE.format(opening=opening, using="echo written >&3; cat /dev/shm/mine")).split()
    assert "written" in restart(grid, saved).splitlines()
