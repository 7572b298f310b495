"""The GPUs of this machine, and how jobs get them. See README.md."""
