"""Groups in which one member works and its state follows: the kinds `passive` and `restart` of `xtreemos.replicated`. Standard library alone."""
