"""The periodic comparison of a node's tables of jobs, which removes whatever has no owner. See `node/README.md`."""
