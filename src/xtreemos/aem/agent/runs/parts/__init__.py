"""Runs the parts of a parallel job as one job, with or without checkpoints."""
