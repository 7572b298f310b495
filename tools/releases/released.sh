#!/bin/bash
# released.sh NUMBER: prints the folder of that release's checkout, set up with an environment of its own below build/released. For tests that let
# it work together with this one, and for tools/releases/keep_grid.sh. Exit code 3: this clone does not have its commit.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
commit=$(awk -v number="$1" '$1 "" == number { print $2 }' tests/released/commits)
[ -n "$commit" ] || { echo "released.sh: tests/released/commits has no release $1" >&2; exit 2; }
git cat-file -e "$commit^{commit}" 2>/dev/null || { echo "released.sh: release $1 (commit $commit) is not in this clone: git fetch --unshallow" >&2; exit 3; }
folder=$PWD/build/released/$commit
mkdir -p "$folder"
exec 9>"$folder.lock"
flock 9
crun_script_of() { find "$1/tools" -name private-crun.sh; } # its folder depends on the release
suites_of() { grep -E ' suite=' "$(crun_script_of "$1")"; }
pins_of() { grep == "$1/constraints.txt" | sort; }
if [ ! -e "$folder/ready" ]; then
	git archive "$commit" | tar -x -C "$folder"
	# What the release would download again comes from this checkout: the same crun, and Python packages of the same versions.
	if [ .venv/bin/python -ef /usr/bin/python3 ] && [ -z "$(comm -13 <(pins_of .) <(pins_of "$folder"))" ]; then
		rm -rf "$folder/.venv"
		cp -al .venv "$folder/" || rm -rf "$folder/.venv" # hard links need one file system
		rm -f "$folder"/.venv/lib/*/site-packages/xtreemos.pth # set-up would write through the link
	fi
	if cmp -s <(suites_of .) <(suites_of "$folder") && [ -e build/stamps/crun ]; then
		mkdir -p "$folder/build/stamps"
		cp -a build/tools "$folder/build/"
		cat "$(dirname "$(crun_script_of "$folder")")"/{private-crun.sh,prefixed.c} | sha256sum | cut -c1-16 >"$folder/build/stamps/crun"
	fi
	vendor=src/xtreemos/console/static/vendor # set-up replaces these libraries if the release pins others
	[ ! -d $vendor ] || [ ! -e "$folder/src/xtreemos/console/assets.py" ] || cp -a $vendor "$folder/${vendor%/*}/"
	sed -i '/^dev = \[/,/^]/{//!d}' "$folder/pyproject.toml" # what only its own tests need takes most of the time
	sed -i -E '/^install_(s3_server|openid_provider)$/d' "$folder/tools/setup.sh" # release 0.3 installs these test tools unasked
	"$folder/tools/setup.sh" >&2
	touch "$folder/ready"
fi
echo "$folder"
