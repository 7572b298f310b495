"""Flows: steps of a TOML file, submitted as jobs that wait for each other; and the notice that is sent when jobs have ended."""
