"""`xos sub --later`: submissions that wait on this machine for a network. `aem/README.md` explains why each is sent exactly once."""
