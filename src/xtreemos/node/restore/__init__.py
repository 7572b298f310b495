"""Restores the only core node from its backup. `node/backup/README.md` tells the story."""
