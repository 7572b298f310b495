"""Backups of volumes to a restic repository, and their recovery. Root of a core node runs both; see README.md."""
