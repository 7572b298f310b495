"""Work on the mounted volumes. Whatever touches a file blocks, and runs in a thread of `mount.Mount`."""
