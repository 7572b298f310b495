"""CRIU's reason for a refused save, as the job's user reads it."""

from xtreemos.foundation.jobd.container import criu_complaint

LOG = [
    "(00.1) Dumping path",
    "(00.2) Error (criu/files-reg.c:1): Can't lookup mount=4 for fd={} path=/a",
    "(00.3) Error (b.c:2): FAILED",
]


def test_the_first_error_counts_and_a_mapping_without_a_mount_is_explained():
    assert criu_complaint(line.format(5) for line in LOG) == "Can't lookup mount=4 for fd=5 path=/a"
    assert criu_complaint(line.format(-3) for line in LOG).startswith("it has mapped a file on a mount outside the job")
    assert criu_complaint(LOG[:1]) == ""
