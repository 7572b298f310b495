#!/bin/bash
# Runs a command in a fresh minimal system with nothing but git and make, on a clone of what is committed: what a stranger's machine would say.
#
#   tools/machines/fresh.sh                                   make demo, then make test, in this machine's own suite
#   tools/machines/fresh.sh --suite trixie make demo
#   tools/machines/fresh.sh --suite noble --mirror URL        another distribution's: where its packages are
#
# The system lies in build/fresh-SUITE (debootstrap, with this machine's own mirror and access to the registries) and has mounts and processes of its
# own. It stays, with what set-up installed: remove the folder for a really fresh one. Needs root and debootstrap.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
suite=$(. /etc/os-release && echo "$VERSION_CODENAME") mirror=
while [ $# -gt 1 ]; do
	case $1 in
	--suite) suite=$2 ;;
	--mirror) mirror=$2 ;;
	*) break ;;
	esac
	shift 2
done
root=$PWD/build/fresh-$suite
[ $# -gt 0 ] || set -- sh -c 'make demo && make test'

tools/machines/tree.sh "$root" "$suite" "$mirror" git,make,ca-certificates
mkdir -p "$root/old"
rm -rf "$root/root/xtreemos" && git clone -q --no-hardlinks . "$root/root/xtreemos"

# shellcheck disable=SC2016
exec unshare --mount --pid --uts --ipc --fork --kill-child bash -ec '
	root=$1; shift
	mount --bind "$root" "$root"
	mount --rbind /dev "$root/dev" && mount --rbind /sys "$root/sys" && mount -t proc proc "$root/proc" && mount -t tmpfs run "$root/run"
	cd "$root" && pivot_root . old && umount -l /old && hostname fresh
	unset CDPATH OLDPWD && export HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
	cd /root/xtreemos
	missing=$(tools/privileges.sh)
	[ -z "$missing" ] || { echo "fresh.sh: this system lacks $missing, so tests would be left out" >&2; exit 1; }
	"$@" </dev/null && exit 0 # this shell stays: it takes in orphans, as an init does
	exit 1
' bash "$root" "$@"
