"""`xos batch bridge`: the child process through which programs in C and Java use SAGA and DRMAA. docs/protocols/bridge.md is its protocol.

`wire` has the messages, `methods` the table of all that may be called, and `server` the handles, the threads and the process.
"""
