"""Software images: their format, their store in a volume, and their import. `README.md` describes the design."""
