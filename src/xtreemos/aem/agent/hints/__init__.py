"""The hints that a login session adds to its jobs for the scheduler: the needs that it expects, and where their data is."""
