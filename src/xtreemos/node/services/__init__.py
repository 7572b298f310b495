"""Services on a node: the copies that run here (`serving`), and the way from its jobs to any service (`reaching`)."""
