#!/bin/bash
# All checks, cheapest first. Lint and types do not stop the tests: one run tells everything. pytest comes last, so that its own
# summary is the closing line. Arguments go to pytest:
#
#   tools/test.sh --level=basic             `make test`: lint, types, the pages and the basic tests
#   tools/test.sh --level=extended          `make test-extended`: the other tests only
#   tools/test.sh tests/t0_pure -k lease    lint, types and these tests, without a repeat
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1
if [[ $1 = --level=extended ]] && lacks=$(tools/privileges.sh) && [ -n "$lacks" ]; then # so CI never passes without the guards
	echo "The extended tests need a full machine, and this run lacks $lacks. Use sudo, or run 'make test'." >&2
	exit 77
fi
export NO_MKDOCS_2_WARNING=1
unset PYTHONDONTWRITEBYTECODE # to rewrite the assertions of all tests costs ten seconds in each of three processes
failed=() names=() outputs=$(mktemp -d)
# A user has room for five sessions in the kernel's keyring, and here the nodes of several labs share one kernel.
quota=/proc/sys/kernel/keys/maxbytes
[ -w $quota ] && quota_was=$(<$quota) && echo $((quota_was + 200000)) >$quota
trap 'rm -rf "$outputs"; [ -z "$quota_was" ] || echo "$quota_was" >$quota' EXIT

start() { # start NAME COMMAND...
	names+=("$1")
	{ "${@:2}" >"$outputs/$1" 2>&1 || touch "$outputs/$1.failed"; } &
}
if [ "$1" != --level=extended ]; then
	start ruff .venv/bin/python -m ruff check --quiet src instruments tests tools bench examples
	start format .venv/bin/python -m ruff format --check --quiet --output-format concise
	start mypy .venv/bin/python -m mypy
fi
[ "$1" != --level=basic ] || start docs .venv/bin/python -m mkdocs build --strict --quiet
wait
for name in "${names[@]}"; do
	[ -e "$outputs/$name.failed" ] || { echo "$name: ok"; continue; }
	cat "$outputs/$name"
	echo "$name: FAILED"
	failed+=("$name")
done

# Two files at a time (WORKERS), and in a whole level one scenario beside them, which mostly waits (SCENARIOS; tests/kits/lanes.py). Each worker
# then has mounts of its own: a lab would take along a copy of each mount that is there when it starts, and keep it alive.
workers=(--tx "${WORKERS:-2}*popen") scenarios=${SCENARIOS:-0}
if [[ $1 = --level=* ]]; then
	scenarios=${SCENARIOS:-1}
	set -- "$@" --repeat-failed
fi
if [ "$scenarios" != 0 ] && unshare --mount true 2>/dev/null; then
	python="python=unshare --mount .venv/bin/python"
	workers=(--tx "${WORKERS:-2}*popen//$python" --tx "$scenarios*popen//scenarios//$python")
fi
XOS_FAILED_CHECKS="${failed[*]}" .venv/bin/python -m pytest -p no:cacheprovider "${workers[@]}" --dist loadgroup --no-loadscope-reorder "$@" </dev/null
status=$?
[ ${#failed[@]} = 0 ] || exit 1
exit $status
