"""A personal grid: one person's core node and nodes without root. See README.md."""
