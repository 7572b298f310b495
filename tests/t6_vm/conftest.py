"""Tests in a virtual machine, run by `make vm` and `make soak`. XOS_SUITE names the Debian release whose kernel and systemd the guest has."""

import os

import pytest


@pytest.fixture(scope="session")
def suite():
    return os.environ.get("XOS_SUITE", "trixie")
