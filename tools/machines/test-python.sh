#!/bin/bash
# test-python.sh VERSION COMMAND...: runs a command in a copy of this checkout with conda-forge's Python.
# The packages include that Python, whereas a checkout uses the distribution's. The copy stays in build/python-VERSION.
# A few tests call functions that this Python lacks (tests/kits/lacking.py), and fail there.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
version=$1 place=$PWD/build/python-$1
shift
if [ ! -d "$place/checkout/.venv" ]; then
	rm -rf "$place"
	micromamba create -q -y -p "$place/python" --override-channels -c conda-forge "python=$version" </dev/null
	git clone -q --shared . "$place/checkout"
	"$place/python/bin/python" -m venv "$place/checkout/.venv"
fi
find "$place/checkout" -mindepth 1 -maxdepth 1 ! -name .git ! -name .venv ! -name build -exec rm -r {} +
tools/packaging/sources.sh "$place/checkout"
cd "$place/checkout"
exec "$@"
