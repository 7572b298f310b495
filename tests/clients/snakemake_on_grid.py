"""Snakemake's kit for executors, for its plug-in for DRMAA."""

import snakemake_executor_plugin_drmaa as drmaa
from snakemake.common import tests


class TestDrmaa(tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "drmaa"

    def get_executor_settings(self):
        return drmaa.ExecutorSettings()
