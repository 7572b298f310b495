#!/bin/bash
# Fetches workflow engines that call Apptainer into build/engines, for tests/t5_system/sandbox/test_containers.py. They are installed nowhere else.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
packages="snakemake==9.27.1 cwltool==3.3.20260925135507"
[ "$(cat build/engines/stamp 2>/dev/null)" = "$packages" ] && exit
rm -rf build/engines
# shellcheck disable=SC2086  # a list
.venv/bin/python -m pip --quiet --disable-pip-version-check --no-input install --target build/engines $packages
find build/engines/bin -type f -exec sed -i '1s,^#!.*python.*,#!/usr/bin/python3,' {} +
echo "$packages" >build/engines/stamp
