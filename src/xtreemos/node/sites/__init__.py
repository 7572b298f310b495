"""Sites with a fabric of their own: what their heads run, and how a node follows its site. See `README.md`."""
