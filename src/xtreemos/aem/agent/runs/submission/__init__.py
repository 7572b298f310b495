"""Completes and checks new jobs, and submits detached ones."""
