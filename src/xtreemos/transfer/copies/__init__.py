"""The copies of local folders in which jobs with `--cwd copy` run: see ../README.md."""
