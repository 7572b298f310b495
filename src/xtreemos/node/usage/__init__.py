"""Accounting in xosd: the meter, the reports, and the service of core nodes. See `aem/usage/README.md`."""
