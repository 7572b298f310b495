"""Large submissions, for tests that fill the job queue."""

SUBMIT_LARGE = """pad=$(head -c 90000 /dev/urandom | base64 -w0)
submit_large() { P1=$pad P2=$pad xos sub -n --show-as true "$@" -- true $pad; }"""
"""Defines a shell function that submits 360 KB."""
