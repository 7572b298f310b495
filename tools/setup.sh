#!/bin/bash
# Sets a checkout up: system packages, .venv, native programs, crun with CRIU. Fast when there is nothing to do, safe to repeat.
#
#   tools/setup.sh             what the product and the demo use
#   tools/setup.sh --package   also the tools that build packages
#   tools/setup.sh --dev       also the tools of tests, checks, pages and packages
#   tools/setup.sh --browser   also those, and Chromium
#
# Works on Debian 12 and 13 and Ubuntu 24.04, as root or by sudo. Nothing outside the checkout changes except installed system
# packages. Every step decides by itself whether it has anything to do; a step that costs time keeps a stamp under build/stamps.
# Where root is out of reach or cannot make namespaces, it sets up only what a personal grid needs, from Python and a C compiler.
# Only success is stamped, so the next set-up repeats a step that has failed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022
mkdir -p build/stamps build/bin && [ -w build/stamps ] || { echo "setup: you cannot write to $PWD/build; use a clone of your own" >&2; exit 1; }
exec 9>build/stamps/lock
flock 9 # two set-ups of one checkout must not run at once

say() { echo "setup: $*" >&2; }
die() { say "$*"; exit 1; }
sum() { cat "$@" | sha256sum | cut -c1-16; }
stamped() { [ "$(cat "build/stamps/$1" 2>/dev/null)" = "$2" ]; }
stamp() { echo "$2" >"build/stamps/$1"; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# --- system packages -------------------------------------------------------------------------------------------------------
installed() { dpkg-query -W -f='${db:Status-Abbrev}' "$1" 2>/dev/null | grep -q '^ii'; }
apt_updated=
apt_update() {
	[ -n "$apt_updated" ] && return
	as_root apt-get -q -o DPkg::Lock::Timeout=300 update >build/apt.log 2>&1 || say "apt-get update had errors (build/apt.log); going on"
	apt_updated=yes
}
apt_install() {
	apt_update
	say "installing $*"
	as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 ${SYSTEMD_OFFLINE:+SYSTEMD_OFFLINE=1} \
		apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends "$@" </dev/null >>build/apt.log 2>&1 ||
		{ tail -n 15 build/apt.log >&2; die "apt-get install failed; the whole story is in build/apt.log"; }
}
install_packages() { # install_packages LIST
	command -v dpkg-query >/dev/null || die "this is neither Debian nor Ubuntu: install the equivalents of $1 by hand"
	local name missing=()
	while read -r name _; do
		[ -z "$name" ] || [ "${name:0:1}" = "#" ] || installed "$name" || missing+=("$name")
	done <"$1"
	[ ${#missing[@]} = 0 ] || apt_install "${missing[@]}"
}
install_slurm() { # labs start these daemons inside their machines; the host starts none, neither now nor at its next boot
	local name added=build/stamps/services-to-disable # a file, so that the next set-up finishes an interrupted one
	for name in munge slurmctld slurmd; do installed $name || echo "$name.service" >>$added; done
	SYSTEMD_OFFLINE=1 install_packages tools/apt/apt-packages-slurm.txt
	[ ! -e $added ] || ! command -v systemctl >/dev/null && return
	as_root xargs systemctl disable <$added >>build/apt.log 2>&1 || die "cannot disable the services in $added; see build/apt.log"
	rm $added
}

# --- Python ----------------------------------------------------------------------------------------------------------------
new_enough() { "$1" -c 'import sys, ensurepip, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; }
find_python() {
	local candidate # the distribution's own first: a pyenv shim costs 30 ms and more a start
	for candidate in /usr/bin/python3 /usr/bin/python3.1[1-9] /usr/local/bin/python3 "$(command -v python3 || true)"; do
		[ -x "$candidate" ] && new_enough "$candidate" && { echo "$candidate"; return; }
	done
	die "no Python >= 3.11 with venv: install python3 and python3-venv"
}
install_group() { # install_group NAME: the product's dependencies and that dependency group of pyproject.toml
	local want
	want=$(sum pyproject.toml constraints.txt)
	stamped "venv-$1" "$want" && return
	say "installing Python packages into .venv (group $1)"
	.venv/bin/python - "$1" <<'PY' >build/requirements.txt
import sys, tomllib
project = tomllib.load(open("pyproject.toml", "rb"))
print(*project["project"]["dependencies"], *project["dependency-groups"][sys.argv[1]], sep="\n")
PY
	.venv/bin/python -m pip install -q --disable-pip-version-check --no-input -r build/requirements.txt -c constraints.txt >build/pip.log 2>&1 ||
		{ tail -n 15 build/pip.log >&2; die "pip failed; the whole story is in build/pip.log"; }
	stamp "venv-$1" "$want"
}
install_python() {
	local python
	[ -x .venv/bin/python ] && .venv/bin/python -c '' 2>/dev/null || { python=$(find_python); rm -f build/stamps/venv*; "$python" -m venv --clear .venv; }
	install_group checkout
	# Relative, so that the checkout may be bind-mounted at another path. `instruments` and `kits` are for tests and measurements only.
	local site
	for site in .venv/lib/python3.*/site-packages; do printf '../../../../%s\n' src . tests >"$site/xtreemos.pth"; done
	.venv/bin/python -m compileall -q src instruments >&2 || say "not every source file compiles" # grid users cannot write the byte code later
}

# --- native programs -------------------------------------------------------------------------------------------------------
compile() { # compile SOURCE TARGET: static, since it starts faster and runs in any container and mount namespace
	[ "$2" -nt "$1" ] && [ -z "$(find src/xtreemos/native -name '*.h' -newer "$2")" ] && return
	gcc -O2 -s -Wall -Wextra -Werror -static "$1" -o "$2.new" || gcc -O2 -s -Wall -Wextra -Werror "$1" -o "$2.new" || die "cannot compile $1"
	case $2 in */init | */part*) # checkpoints of releases 0.2 and 0.3 need the build that their jobs ran
		local kept=build/bin/earlier/${2##*/}
		[ ! -e "$2" ] || [ -e "$kept" ] || cmp -s "$2" "$2.new" || install -D -m 644 "$2" "$kept" ;;
	esac
	mv -f "$2.new" "$2" # by rename: the old program may be running
}
build_binding() { # build_binding NAME SONAME: into the prefix for users' programs, as setup.py does
	local sources=src/xtreemos/native/bindings library=build/bin/c/lib/$2
	[ -e "$library" ] && [ -z "$(find $sources -newer "$library")" ] && return
	mkdir -p build/bin/c
	cp -r $sources/{include,lib} build/bin/c/
	gcc -O2 -s -Wall -Wextra -Werror -shared -fPIC -fvisibility=hidden "-Wl,-soname,$2" "$sources/$1.c" -o "$library.new" -pthread ||
		die "cannot compile $sources/$1.c"
	mv -f "$library.new" "$library"
	ln -sf "$2" "${library%.so.*}.so"
}
build_native() {
	local source name
	for source in src/xtreemos/native/*.c; do
		[ -e "$source" ] || continue
		name=$(basename "$source" .c)
		[ "$name" != pager ] || [ -e /usr/include/xxhash.h ] || continue # only migration uses it
		[ "$name" = ghost ] && name=xos # the ghost is the fast front of the command as well
		compile "$source" "build/bin/$name"
	done
	mkdir -p build/bin/earlier
	for name in build/bin/part_{ranged,wide}; do [ ! -e $name ] || mv -f $name build/bin/earlier/; done # of release 0.3
	for source in src/xtreemos/native/earlier/*.c; do compile "$source" "build/bin/earlier/$(basename "$source" .c)"; done
	for source in src/xtreemos/native/carrier/*.c; do # not static: they load OpenSSL
		name=build/bin/$(basename "$source" .c)-carrier
		[ -e "$name" ] && [ -z "$(find "$source" src/xtreemos/native/{carrier/links,streams}.h -newer "$name")" ] && continue
		gcc -O2 -s -Wall -Wextra -Werror "$source" -o "$name.new" || die "cannot compile $source"
		mv -f "$name.new" "$name"
	done
	build_binding drmaa libdrmaa.so.1.0
	build_binding saga libxossaga.so.1
	ln -sf c/lib/libdrmaa.so build/bin/
	for source in src/xtreemos/native/preload/*.c; do
		name=build/bin/libxos$(basename "$source" .c).so
		[ "$name" -nt "$source" ] && [ -z "$(find src/xtreemos/native -name '*.h' -newer "$name")" ] && continue
		gcc -O2 -s -Wall -Wextra -Werror -shared -fPIC "$source" -o "$name.new" || die "cannot compile $source"
		mv -f "$name.new" "$name"
	done
}
install_command() {
	ln -sfn ../../build/bin/xos .venv/bin/xos
	local alias
	for alias in xsub xps xkill xwait; do ln -sfn xos ".venv/bin/$alias"; done
}

# --- crun and CRIU ---------------------------------------------------------------------------------------------------------
crun_has_criu() { XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-$PWD/build} "$1" --version 2>/dev/null | grep -q -- +CRIU; }
criu_works() { # CRIU must be 4.2.1 or newer: see tools/packaging/private-crun.sh
	dpkg --compare-versions "$("$1" --version 2>/dev/null | sed -n 's/^Version: *//p')" ge 4.2.1
}
install_crun() {
	local want
	if command -v crun >/dev/null && crun_has_criu crun && PATH=$PATH:/usr/sbin command -v criu >/dev/null && PATH=$PATH:/usr/sbin criu_works criu &&
		ldconfig -p 2>/dev/null | grep -q libcriu.so.2; then
		return
	fi
	want=$(sum tools/packaging/private-crun.sh tools/packaging/prefixed.c)
	stamped crun "$want" && crun_has_criu build/tools/bin/crun && return
	apt_update
	if dpkg --compare-versions "$(apt-cache policy criu | sed -n 's/^ *Candidate: *//p' | grep -v none || echo 0)" ge 4.2.1 && apt-cache show libcriu2 >/dev/null 2>&1; then
		apt_install crun criu libcriu2
		return
	fi
	say "this suite has no crun with a CRIU that works: fetching a newer suite's into build/tools"
	if tools/packaging/private-crun.sh build/tools >build/crun.log 2>&1 && crun_has_criu build/tools/bin/crun; then
		stamp crun "$want"
	else
		tail -n 5 build/crun.log >&2
		say "no checkpoint and migration on this machine (build/crun.log); programs run all the same"
		command -v crun >/dev/null || apt_install crun
	fi
}

# --- an S3 server for the tests of backups: Debian has none -----------------------------------------------------------------
install_s3_server() {
	[ -x build/s3/bin/minio ] || ! command -v micromamba >/dev/null && return
	say "installing MinIO from conda-forge into build/s3"
	rm -rf build/s3 # micromamba refuses the remains of a failed attempt
	micromamba create -q -y -p "$PWD/build/s3" -c conda-forge minio-server >build/s3.log 2>&1 </dev/null ||
		say "MinIO is missing, which the tests of backups to S3 need (build/s3.log); the next set-up tries again"
}

# --- Apptainer for the tests of containers inside jobs: Debian 12 has none ---------------------------------------------------
install_apptainer() {
	stamped apptainer 1.4.5 && [ -x build/apptainer/bin/apptainer ] || ! command -v micromamba >/dev/null && return
	say "installing Apptainer from conda-forge into build/apptainer"
	rm -rf build/apptainer
	# The tests show it to jobs at /opt/apptainer.
	if micromamba create -q -y -p "$PWD/build/apptainer" --relocate-prefix /opt/apptainer -c conda-forge apptainer=1.4.5 \
		>build/apptainer.log 2>&1 </dev/null; then
		stamp apptainer 1.4.5
	else
		say "Apptainer is missing, which the tests of containers need (build/apptainer.log); the next set-up tries again"
	fi
}

# --- an OpenID provider for the tests of log-in: Debian has no certified one -------------------------------------------------
install_openid_provider() {
	local want
	want=$(sum tests/kits/provider/package-lock.json)
	stamped provider "$want" || ! command -v npm >/dev/null && return
	say "installing oidc-provider from npm into build/provider"
	mkdir -p build/provider
	cp tests/kits/provider/package{,-lock}.json build/provider/
	if npm ci --prefix build/provider --ignore-scripts --no-audit --no-fund >build/provider.log 2>&1 </dev/null; then
		stamp provider "$want"
	else
		say "oidc-provider is missing, which the tests of log-in need (build/provider.log); the next set-up tries again"
	fi
}

# --- skopeo for images; for tests: umoci, siftool, a registry, the identity provider Glewlwyd and a proxy -------------------
# Unpacked, not installed: the servers' packages start them on all addresses, and skopeo's brings network plug-ins.
unpack_image_tools() { # unpack_image_tools STAMP PACKAGE...
	local names="${*:2}" deb name missing=()
	stamped "$1" "$names" && [ -x "build/images/usr/bin/$2" ] && return
	apt_update
	say "unpacking $names into build/images"
	rm -rf build/images/debs && mkdir -p build/images/debs
	(cd build/images/debs && apt-get -q download "${@:2}") >"build/$1.log" 2>&1 ||
		{ say "cannot download $names (build/$1.log); the next set-up tries again"; return; }
	for deb in build/images/debs/*.deb; do
		dpkg-deb -x "$deb" build/images
		for name in $(dpkg-deb -f "$deb" Depends | tr ',' '\n' | awk '$1 ~ /^lib/ { print $1 }'); do
			installed "$name" || missing+=("$name")
		done
	done
	rm -r build/images/debs
	[ ${#missing[@]} = 0 ] || apt_install "${missing[@]}"
	stamp "$1" "$names"
}

# --- the console's JavaScript libraries, fonts and icons; a browser for its tests ---------------------------------------------
install_console_assets() {
	.venv/bin/python -c 'from xtreemos.console import assets; raise SystemExit(not assets.are_present())' && return
	if [ "$lacks" = root ] && ! command -v npm >/dev/null; then
		say "npm is missing, so the web console will not work"
		return
	fi
	command -v npm >/dev/null || apt_install npm
	say "fetching the console's libraries with npm"
	.venv/bin/python -m xtreemos.console.assets </dev/null || die "npm could not fetch the console's libraries"
}
install_browser() {
	command -v chromium >/dev/null && return
	if grep -q '^ID=debian' /etc/os-release; then apt_install chromium; else say "without chromium, the tests in a browser are skipped"; fi
}

# --- without privileges ----------------------------------------------------------------------------------------------------
need_python_and_compiler() {
	local missing=()
	(find_python) >/dev/null 2>&1 || missing+=(python3 python3-venv)
	gcc -x c - -o /dev/null <<<'int main(void) { return 0; }' 2>/dev/null || missing+=(gcc libc6-dev)
	[ ${#missing[@]} != 0 ] || return 0
	[ "$lacks" != root ] && command -v apt-get >/dev/null ||
		die "Python 3.11 or newer with venv and a C compiler are needed; ask for these packages: ${missing[*]}"
	apt_install ca-certificates "${missing[@]}"
}

case "$*" in "" | --package | --dev | --browser) ;; *) die "usage: tools/setup.sh [--package | --dev | --browser]" ;; esac

lacks=$(tools/privileges.sh --sudo)
# A chroot without cgroups or FUSE may become a full machine, and so gets everything. A container may build the packages.
if [[ $lacks = root || ($lacks = namespaces* && $* != --package) ]]; then
	say "this run lacks $lacks, so only a personal grid is set up"
	need_python_and_compiler
	install_python
	build_native
	install_command
	install_console_assets
	case "$*" in --package) install_group package ;; --*) install_group dev ;; esac
	exit 0
fi

install_packages tools/apt/apt-packages.txt
install_python
build_native
install_command
install_crun
install_console_assets
unpack_image_tools skopeo skopeo
[ -n "$*" ] || exit 0
if [ "$1" = --package ]; then
	installed rpm || apt_install rpm
	install_group package
	exit 0
fi

install_packages tools/apt/apt-packages-dev.txt
install_slurm
install_group dev
.venv/bin/python tools/manual/site_assets.py </dev/null || say "npm could not fetch iframe-worker, so the search of the site needs a network"
install_apptainer
install_s3_server
install_openid_provider
unpack_image_tools images umoci docker-registry siftool
unpack_image_tools login glewlwyd tinyproxy-bin
[ "$1" != --browser ] || install_browser
