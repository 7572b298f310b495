"""What is ours to know of CRIU: its images, what it cannot save, and which machines can take what another has saved."""
