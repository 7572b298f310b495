#!/bin/bash
# Installs PyTorch into build/torchrun, for tests/t5_system/batch/test_gpu_tasks.py.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
tools/fetch/torch-wheels.sh
[ -x build/torchrun/bin/python ] || .venv/bin/python -m venv build/torchrun
build/torchrun/bin/python -m pip install -q --disable-pip-version-check --no-index --find-links build/torch-wheels torch==2.13.0
sed -i '1s|.*|#!/opt/bin/python|' build/torchrun/bin/torchrun # jobs see the folder as /opt
