"""The overlay between sites: the Resource Selection Service (RSS) and the Application Directory Service (ADS). Pure.

`node/rss` drives these machines over TLS, and `instruments/selection.py` in a simulation. docs/protocols/selection.md has the protocol.
"""
