"""Opens and copies mounted files without following links, for `xos fs` and the console."""
