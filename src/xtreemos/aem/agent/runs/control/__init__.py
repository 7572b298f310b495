"""Finds, inspects, signals and migrates existing jobs."""
