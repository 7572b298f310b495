"""`xos://` for radical.saga: its job services and jobs are those of `xtreemos.saga`.

`__main__` makes the adaptor known, `words` maps descriptions, `adaptor` has the classes that radical.saga calls.
"""
