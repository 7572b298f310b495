#!/bin/bash
# Fetches the stock programs that tests/t5_system/network/test_routers.py runs: Dask, PyTorch, Ray and JupyterLab into build/parallel-clients.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ -x build/parallel-clients/bin/python ] || .venv/bin/python -m venv build/parallel-clients
build/parallel-clients/bin/python -m pip install -q --disable-pip-version-check distributed dask-jobqueue numpy torch ray jupyterlab
sed -i '1s|.*|#!/usr/bin/env python3|' build/parallel-clients/bin/{dask,torchrun,ray,jupyter,jupyter-lab} # jobs see the folder as /opt
