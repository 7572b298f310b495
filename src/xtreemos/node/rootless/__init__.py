"""A node that an ordinary user runs for their own jobs. See README.md."""
