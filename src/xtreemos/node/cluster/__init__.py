"""This machine as a part of a cluster; see README.md."""
