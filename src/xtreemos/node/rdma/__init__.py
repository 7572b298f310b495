"""The InfiniBand and RoCE devices of this machine, and how jobs get them."""
