"""Detached jobs across sites. `README.md` describes the protocol."""
