"""Snakemake's kit for executors, for its plug-ins for DRMAA and Slurm."""

import snakemake_executor_plugin_drmaa as drmaa
import snakemake_executor_plugin_slurm as slurm
from snakemake.common import tests
from snakemake.settings.types import ResourceSettings


class TestDrmaa(tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "drmaa"

    def get_executor_settings(self):
        return drmaa.ExecutorSettings()


class TestSlurm(tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "slurm"

    def get_executor_settings(self):
        return slurm.ExecutorSettings(init_seconds_before_status_checks=3)

    def get_resource_settings(self):
        """As `--set-resources c:mem=500MB`. The rule asks for 5 MB, in which no Python starts, and the grid holds jobs to that."""
        return ResourceSettings(overwrite_resources={"c": {"mem": "500MB"}})
