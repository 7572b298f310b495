"""The grid shell: an ordinary shell whose programs run in the grid. See README.md."""
