"""Durable subscriptions: the fabric's servers store what is published on their topics, and core nodes know how far each has been read.

`model` is shown to jobs, and needs the standard library alone. `service` runs on core nodes. Programs use `xtreemos.durable`.
"""
