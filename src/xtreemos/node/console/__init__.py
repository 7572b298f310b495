"""The part of the shared console that needs root. It speaks no HTTP."""
