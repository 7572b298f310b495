"""Which programs move: each runs once in peace and once with three moves, and both results must be the same bytes."""
