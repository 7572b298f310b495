"""Explains what a job needs, and which nodes take it."""
