"""Jobs in software images, on a node. `xtreemos/images/README.md` describes the design."""
