"""Parallel jobs on a node: each part has an interface into its job's own network, whose packets this node carries. See README.md."""
