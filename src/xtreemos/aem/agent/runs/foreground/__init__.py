"""Places, starts and follows foreground jobs."""
