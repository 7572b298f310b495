"""Machines on demand: a core node starts transient nodes for waiting jobs, and stops idle ones. See README.md."""
