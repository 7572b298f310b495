"""What a mount does for jobs that are saved and moved: it notes what they change, and hands on their locks."""
