"""A stream of every kind of job under random faults in a lab, and a checker of the outcomes. See the README."""
