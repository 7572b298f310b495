#!/bin/bash
# Fetches CPython's own tests for executors into build/cpython-tests: 3 MB of the distribution's package, nothing is installed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
version=$(.venv/bin/python -c 'import sys; print("%d.%d" % sys.version_info[:2])')
[ -e "build/cpython-tests/$version" ] && exit
work=$(mktemp -d build/cpython-tests.XXXXXX)
trap 'rm -rf "$work"' EXIT
(
	cd "$work"
	apt-get -q -q -o APT::Sandbox::User=root download "libpython$version-testsuite"
	dpkg -x ./*.deb .
)
rm -rf build/cpython-tests && mkdir build/cpython-tests
cp -r "$work/usr/lib/python$version/test"/test_concurrent_futures* build/cpython-tests/
touch "build/cpython-tests/$version"
