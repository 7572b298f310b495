"""Jobs that start jobs, and programs beside a running one: what a node does for them. See README.md."""
