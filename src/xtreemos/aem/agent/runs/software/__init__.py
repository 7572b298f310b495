"""Resolves the images of jobs, and captures this machine's software."""
