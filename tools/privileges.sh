#!/bin/bash
# Prints what this process lacks for a lab, or nothing on a full machine. Uid 0 alone proves nothing, as in a container.
# With --sudo it answers for what the caller can become through sudo, and never asks for a password.
if [ "$EUID" != 0 ]; then
	if [ "${1-}" = --sudo ] && command -v sudo >/dev/null; then
		sudo -n "$0" 2>/dev/null && exit
		# sudo asks for the password of -v only if the account has some right, and can ask only on a terminal.
		[[ $(LC_ALL=C sudo -nv 2>&1) = *"password is required"* ]] && { : </dev/tty; } 2>/dev/null && exit
	fi
	echo root
	exit
fi
missing=
unshare --net true 2>/dev/null || missing+=", namespaces"
[ -w "$(awk '$3 == "cgroup2" { print $2; exit }' /proc/self/mounts)" ] || missing+=", writable cgroups"
[ -c /dev/fuse ] || missing+=", /dev/fuse"
echo "${missing#, }"
