"""A Slurm cluster as one node: a login node that submits pilots, which are nodes without root. See README.md."""
