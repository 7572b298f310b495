"""The user's request for a job, and its translation to and from the `JobSpec` that nodes run. No I/O; see README.md."""
