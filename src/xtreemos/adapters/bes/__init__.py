"""OGSA-BES (GFD.108) with JSDL (GFD.136): a web service by which programs submit the jobs of one user.

`jsdl` reads job descriptions, `wire` is SOAP, `factory` has the five operations, `__main__` listens.
"""
