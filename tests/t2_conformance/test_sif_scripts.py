"""The shell that reads the scripts of a SIF file, run on scripts as Apptainer writes them."""

from __future__ import annotations

import subprocess

import pytest

from xtreemos.images import environment
from xtreemos.images.model import Config

OF_DOCKER = """#!/bin/sh
export PATH="/usr/bin"
export NOTE="${NOTE:-"two lines
export a-b"}"
export NAMED="${NAMED:-"image"}"
export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:-"/opt/torch"}"
export JAVA_HOME="${JAVA_HOME:-"/opt/java"}\""""


@pytest.mark.parametrize("shell", ["/bin/sh", "/bin/bash"])
def test_the_image_overrides_the_caller_and_the_driver_comes_first(tmp_path, monkeypatch, shell):
    (tmp_path / "10-docker2singularity.sh").write_text(OF_DOCKER)
    monkeypatch.setattr(environment, "_SIF_SCRIPTS", str(tmp_path))
    monkeypatch.setattr(
        environment, "DRIVER_FOLDERS", {"LD_LIBRARY_PATH": str(tmp_path), "PATH": str(tmp_path), "OTHER": "/absent"}
    )
    argv = environment.command(["env", "-0"], Config(arch="x86_64", sif_shell=shell), fixed={"NAMED"}, xos_folder="/xos")
    given = {"JAVA_HOME": "/mine", "NAMED": "user", "OTHER": "kept", "LD_LIBRARY_PATH": str(tmp_path)}
    done = subprocess.run(argv, env=given, capture_output=True, text=True, check=True)
    found = dict(row.split("=", 1) for row in done.stdout.split("\0") if row)
    path = f"{tmp_path}:/overrides:/usr/bin:/xos"
    wanted = given | {"JAVA_HOME": "/opt/java", "LD_LIBRARY_PATH": f"{tmp_path}:/opt/torch", "PATH": path}
    assert ({name: found[name] for name in wanted}, done.stderr) == (wanted, "")
