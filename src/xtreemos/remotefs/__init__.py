"""The files of the grid on a machine that is no node: `xos fs cp`, `mount` and `sync`, all over the streams of `xos run`."""
