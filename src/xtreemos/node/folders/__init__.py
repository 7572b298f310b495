"""Folders of a node's owner that chosen members see in their jobs: `xos folder`."""
