"""When the owner lends the machine, and what guests' jobs do at other times."""
