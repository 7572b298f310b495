"""Pre-copy: the large memory of a job travels while the job still runs. `../README.md` has the design."""
