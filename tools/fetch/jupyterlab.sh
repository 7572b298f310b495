#!/bin/bash
# Fetches the JupyterLab that tests/t5_system/console/test_console_shared.py runs into build/jupyterlab.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ -x build/jupyterlab/bin/python ] || .venv/bin/python -m venv build/jupyterlab
build/jupyterlab/bin/python -m pip install -q --disable-pip-version-check jupyterlab
sed -i '1s|.*|#!/opt/bin/python|' build/jupyterlab/bin/{jupyter,jupyter-lab} # jobs see the folder as /opt
