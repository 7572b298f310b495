"""File work between this machine and the grid, through a job: see README.md."""
