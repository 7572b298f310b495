#!/bin/bash
# Fetches PyTorch and its dependencies into build/torch-wheels, for tests/t5_system/parallel/test_real_software.py.
# The test needs no GPU. It is much shorter if pip is configured to find a CPU-only build (PIP_FIND_LINKS or PIP_EXTRA_INDEX_URL).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
.venv/bin/python -m pip download -q --disable-pip-version-check --only-binary :all: --dest build/torch-wheels torch==2.13.0
