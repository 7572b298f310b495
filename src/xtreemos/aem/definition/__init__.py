"""The user's request for a job, and its translation to and from the `JobSpec` that nodes run. Pure; see README.md."""
