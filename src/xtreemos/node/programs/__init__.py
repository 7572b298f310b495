"""Whether this node can execute the program of a job. The scheduler's README describes how its callers use the answer."""
