"""Programs move: they are saved, restored on this or another node, and kept against a node's death. See README.md here."""
