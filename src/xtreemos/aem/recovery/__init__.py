"""The recovery policy of all jobs. Pure; see README.md."""
