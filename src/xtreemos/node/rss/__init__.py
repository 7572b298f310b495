"""Resource selection on a node: the drivers of `xtreemos.rss` on heads, and the attributes that members set."""
