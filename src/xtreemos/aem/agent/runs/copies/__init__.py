"""Runs jobs in a copy of the caller's folder (`--cwd copy`)."""
