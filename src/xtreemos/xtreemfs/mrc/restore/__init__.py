"""Files whose data is newer than their metadata, because the store was restored from a backup: `verdict` decides, `driver` acts."""
