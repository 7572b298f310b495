"""Large submissions, for tests that fill the job queue."""

SUBMIT_LARGE = """pad=$(head -c 90000 /dev/urandom | base64 -w0)
submit_large() { P1=$pad P2=$pad xos sub -n --show-as true "$@" -- true $pad; }
fill_queue() { while :; do submit_large "$@" || return; done; }"""
"""Defines shell functions that submit 360 KB: once, and until a submission fails."""
