#!/bin/bash
# Makes a fresh minimal system in a folder: tree.sh FOLDER SUITE MIRROR PACKAGE,... By debootstrap, with this machine's own mirror if MIRROR is "",
# and its access to the registries. A folder that has a system already keeps it. Needs root.
set -euo pipefail
root=$1 suite=$2 mirror=$3 packages=$4
if [ ! -e "$root/etc/debian_version" ]; then
	here=$(. /etc/os-release && echo "$VERSION_CODENAME")
	[ -n "$mirror" ] || mirror=$(apt-get indextargets --format '$(REPO_URI) $(CODENAME) $(COMPONENT)' | awk -v s="$here" '$2 == s && $3 == "main" {print $1; exit}')
	rm -rf "$root" # an earlier try that was cut short
	mkdir -p "${root%/*}"
	debootstrap --variant=minbase --include="$packages" "$suite" "$root" "$mirror" >"$root.log" || { tail -n 5 "$root.log" >&2; exit 1; }
fi
cp /etc/resolv.conf /etc/hosts "$root/etc/"
for place in /etc/pip.conf /etc/ssl/certs /usr/local/share/ca-certificates /etc/apt/apt.conf.d; do # how this machine reaches the registries
	[ ! -e $place ] || { mkdir -p "$root${place%/*}" && cp -a $place "$root${place%/*}/"; }
done
