"""Moves a volume to the metadata server of another site while it is in use (docs/protocols/volume-moves.md)."""
