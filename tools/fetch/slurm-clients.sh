#!/bin/bash
# Fetches libraries that drive Slurm into build/slurm-clients, for tests/t5_system/batch/test_batch_slurm.py. They are installed nowhere else.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
packages="submitit==1.5.4 simple-slurm==0.3.6"
[ "$(cat build/slurm-clients/stamp 2>/dev/null)" = "$packages" ] && exit
rm -rf build/slurm-clients && mkdir -p build/slurm-clients
# shellcheck disable=SC2086  # a list
.venv/bin/python -m pip --quiet --disable-pip-version-check --no-input install --no-compile --target build/slurm-clients/site $packages
echo "$packages" >build/slurm-clients/stamp
