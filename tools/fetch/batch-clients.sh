#!/bin/bash
# Fetches programs that submit jobs to clusters, some with their own tests, into build/clients: tests/t5_system/batch/test_batch_clients.py runs them on a grid.
# They are installed nowhere else. `site` is one folder of packages, which can be copied into a home.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
packages="drmaa==0.7.9 psij-python==0.9.11 parsl==2026.10.26 snakemake==9.27.1 snakemake-executor-plugin-slurm==2.8.0
	snakemake-executor-plugin-drmaa==0.1.5 pynose==1.5.5 pytest==7.4.4 ipykernel==7.4.0 jupyter_client==8.10.0
	jupyter_kernel_test==0.7.0 pytest-random-order==1.2.0 pandas==3.1.1 fsspec==2026.9.0 radical.saga==1.103.0"
[ "$(cat build/clients/stamp 2>/dev/null)" = "$packages" ] && exit
rm -rf build/clients && mkdir -p build/clients/sources
pip=(.venv/bin/python -m pip --quiet --disable-pip-version-check --no-input)
# shellcheck disable=SC2086  # a list
"${pip[@]}" install --target build/clients/site $packages
"${pip[@]}" download --no-deps --no-binary :all: --dest build/clients/sources drmaa==0.7.9 psij-python==0.9.11 radical.saga==1.103.0 # their tests are not in the wheels
for one in build/clients/sources/*.tar.gz; do tar -xzf "$one" -C build/clients/sources; done
mv build/clients/sources/drmaa-*/test build/clients/drmaa
mv build/clients/sources/psij-*/tests build/clients/psij
mv build/clients/sources/radical*/examples/jobs build/clients/radical
find build/clients/site/bin -type f -exec sed -i '1s,^#!.*python.*,#!/usr/bin/python3,' {} +
tar -cf build/clients/site.tar --exclude=__pycache__ -C build/clients site
echo "$packages" >build/clients/stamp
