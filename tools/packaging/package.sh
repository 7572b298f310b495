#!/bin/bash
# package.sh [deb] [rpm] [tar] [wheel]: builds these packages, by default all, from one tree into build/. Needs micromamba, and no root.
# ARCH=arm64 or amd64 chooses the processor; for another one than this machine's it needs Debian's cross compiler.
# UPDATE=1 takes the newest dependencies, in place of the tested ones of constraints.txt and build/tools.
# packaging/README.md describes the tree.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
umask 022
die() { echo "package: $*" >&2; exit 1; }

python=3.13 glibc=2.28
formats=${*:-deb rpm tar wheel}
native=$(dpkg --print-architecture)
architecture=${ARCH:-$native}
case $architecture in
amd64) machine=x86_64 platform=linux-64 ;;
arm64) machine=aarch64 platform=linux-aarch64 ;;
*) die "ARCH is amd64 or arm64, not $architecture" ;;
esac
# Days of development have one number; what is built later must be newer for apt and dnf.
version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' src/xtreemos/__init__.py)+$(git log -1 --format=%cd --date=format:%Y%m%d%H%M%S)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
update=${UPDATE:-0} pins=(-c constraints.txt)
if [ "$update" != 0 ]; then
	version+=.$(date -u +%Y%m%d%H%M%S) pins=()
	export CONDA_PKGS_DIRS=$work/cache/conda XDG_CACHE_HOME=$work/cache # micromamba believes a cached index for a day
	export XOS_NEEDS_SECURITY_ARCHIVE=1
fi
root=$work/root home=$work/root/opt/xtreemos
release=$(cut -d. -f1,2 <<<"$version")
modules=$home/lib/release-$release

pip() { .venv/bin/python -m pip -qq --disable-pip-version-check --no-input "$@"; }
logged() { "$@" >build/package.log 2>&1 </dev/null || { tail -n 15 build/package.log >&2; die "$1 failed; see build/package.log"; }; }
conda_forge() { logged micromamba create -y --no-pyc --override-channels -c conda-forge -p "$@"; }

# --- the tree --------------------------------------------------------------------------------------------------------------
use_cross_compiler() { # setup.py, private-crun.sh and private_python.py call these programs
	command -v "$machine-linux-gnu-gcc" >/dev/null || die "install gcc-${machine/_/-}-linux-gnu and libc6-dev-$architecture-cross first"
	mkdir "$work/cross"
	for name in gcc strip; do
		printf '#!/bin/sh\nexec %s "$@"\n' "$machine-linux-gnu-$name" >"$work/cross/$name"
		chmod +x "$work/cross/$name"
	done
	PATH=$work/cross:$PATH
}

add_python() { # OpenSSL loads settings and modules from its compiled-in prefix, which must therefore not be below /tmp
	CONDA_OVERRIDE_GLIBC=$glibc conda_forge "$work/conda" --platform $platform --relocate-prefix /opt/xtreemos \
		"python=$python" "python_abi=$python=*_cp${python/./}" "sysroot_$platform=$glibc"
	.venv/bin/python tools/packaging/private_python.py "$work/conda" "$home"
	printf '../../%s\n' {kept,release}-"$release" >"$home/lib/python$python/site-packages/common.pth"
}

add_modules() {
	local target=(--only-binary=:all: --python-version "$python" --platform "manylinux2014_$machine")
	for minor in $(seq 17 "${glibc#2.}"); do target+=(--platform "manylinux_2_${minor}_$machine"); done
	mkdir "$work/sources"
	tools/packaging/sources.sh "$work/sources"
	XOS_SYSROOT=$work/conda/$machine-conda-linux-gnu/sysroot _PYTHON_HOST_PLATFORM=linux-$machine \
		logged .venv/bin/python -m pip wheel --no-deps --no-build-isolation -w "$work" "$work/sources"
	pip install "${target[@]}" "${pins[@]}" --no-compile --no-warn-conflicts --target "$modules" "$(echo "$work"/xtreemos-*linux*.whl)[futures]"
	[ -x "$modules/xtreemos/native/pager" ] || die "install libxxhash-dev first"
	mv "$modules"/bin/{xos,nats-server} "$home/bin/"
	rm -r "$modules"/{bin,xtreemos-*.dist-info/direct_url.json}
	for name in xsub xps xkill xwait; do ln -s xos "$home/bin/$name"; done
	mkdir -p "$home/lib/common/xtreemos"
	mv "$modules/xtreemos/native" "$home/lib/common/xtreemos/"
	ln -s ../../common/xtreemos/native "$modules/xtreemos/"
	install -D -t "$home/overrides" "$home/lib/common/xtreemos/native/sync" # see packaging/profile.sh
	ln -s ../../../lib{ssl,crypto}.so.3 "$home/lib/common/xtreemos/native/" # for the carriers
}

add_crun() {
	if [ "$update" = 0 ] && [ "$architecture" = "$native" ] && [ -d build/tools/licenses ]; then
		cp -r build/tools "$home/tools"
	else
		logged tools/packaging/private-crun.sh "$home/tools" "$architecture"
	fi
	cp -r "$home/tools/licenses" "$home/"
	rm -r "$home/tools/licenses"
}

add_help() { # the checkout's Python has the same sources, and also runs if the package is for another processor
	local share=$home/share scripts=$modules/xtreemos/cli/completion
	.venv/bin/python -m xtreemos.cli.man_pages "$share/man/man1"
	gzip -9n "$share"/man/man1/*.1
	.venv/bin/python -m xtreemos.cli.completion_grammar --packaged >"$scripts/grammar.json"
	install -Dm 644 "$scripts/xos.zsh" "$share/zsh/site-functions/_xos"
	for name in xos xsub xps xwait; do # these two shells load a file by the command's name; xkill may be X11's
		install -Dm 644 "$scripts/xos.bash" "$share/bash-completion/completions/$name.bash"
		install -Dm 644 "$scripts/xos.fish" "$share/fish/vendor_completions.d/$name.fish"
	done
}

add_byte_code() { # users cannot write it later
	local compiler=$home/bin/python
	if [ "$architecture" != "$native" ]; then
		conda_forge "$work/host" "python=$python"
		compiler=$work/host/bin/python
	fi
	"$compiler" -IB -m compileall -q -f -j 0 -s "$root" -p / "$home/lib"
}

add_list_of_components() {
	local libc=libc6-dev
	[ "$architecture" = "$native" ] || libc=libc6-dev-$architecture-cross
	{
		.venv/bin/python tools/packaging/components.py "$home"
		dpkg-query -W -f 'compiled-in ${Package} ${Version}\n' "$libc" libxxhash-dev | sort -u
	} >"$home/COMPONENTS"
}

add_system_files() {
	cp README.md SECURITY.md LICENSE "$home/"
	sed "s/@RELEASE@/$release/g" packaging/releases >"$home/lib/releases"
	chmod +x "$home/lib/releases"
	cp packaging/licenses.txt "$home/licenses/README"
	install -Dm 644 -t "$home/licenses/xxhash" /usr/share/doc/libxxhash-dev/copyright
	cp -r /usr/share/common-licenses "$home/licenses/"
	mkdir -p "$root/usr/bin"
	ln -s /opt/xtreemos/bin/{xos,xsub,xps,xwait} "$root/usr/bin/" # for xkill see postinst
	cp -r "$home/share" "$root/usr/"
	install -Dm 644 -t "$root/usr/lib/systemd/system" packaging/xtreemos.service
	install -Dm 644 -t "$root/usr/share/doc/xtreemos" README.md SECURITY.md
	install -m 644 LICENSE "$root/usr/share/doc/xtreemos/copyright"
	install -Dm 644 packaging/needrestart.conf "$root/etc/needrestart/conf.d/xtreemos.conf"
	install -Dm 644 packaging/profile.sh "$root/etc/profile.d/xtreemos-sync.sh"
	chmod -R u+w,go=rX "$root"
}

# --- the formats -----------------------------------------------------------------------------------------------------------
pack_deb() {
	local deb=$work/deb
	cp -al "$root" "$deb"
	mv "$deb"/usr/share/zsh/{site-functions,vendor-completions} # Debian's zsh looks there
	install -Dm 644 packaging/pam-config "$deb/usr/share/pam-configs/xtreemos"
	install -Dm 755 -t "$deb/DEBIAN" packaging/{preinst,postinst,prerm,postrm}
	printf '%s\n' /etc/needrestart/conf.d/xtreemos.conf /etc/profile.d/xtreemos-sync.sh >"$deb/DEBIAN/conffiles"
	sed "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@GLIBC@/$glibc/" packaging/control >"$deb/DEBIAN/control"
	echo "Installed-Size: $(du -sk "$deb" | cut -f1)" >>"$deb/DEBIAN/control"
	rm -f build/xtreemos_*_"$architecture".deb
	dpkg-deb --root-owner-group -Zzstd -z9 --build "$deb" build >/dev/null
	ls "$PWD"/build/xtreemos_*_"$architecture".deb
}

pack_rpm() {
	logged rpmbuild -bb --target "$machine-linux" -D "_topdir $work/rpm" -D "_dbpath $work/rpm/db" -D "tree $root" \
		-D "scripts $PWD/packaging" -D "xos_version $version" -D "glibc $glibc" packaging/xtreemos.spec
	rm -f build/xtreemos-*."$machine".rpm
	mv "$work/rpm/RPMS/$machine"/*.rpm build/
	ls "$PWD"/build/xtreemos-*."$machine".rpm
}

pack_tar() {
	rm -f build/xtreemos-*-"$machine".tar.gz
	tar -czf "build/xtreemos-$version-$machine.tar.gz" --owner=0 --group=0 -C "$root/opt" xtreemos
	ls "$PWD"/build/xtreemos-*-"$machine".tar.gz
}

pack_wheel() {
	rm -f build/xtreemos-*_"$machine".whl
	cp "$work"/xtreemos-*.whl build/
	ls "$PWD"/build/xtreemos-*_"$machine".whl
}

for format in $formats; do declare -F "pack_$format" >/dev/null || die "'$format' is no format: write deb, rpm, tar or wheel"; done
command -v micromamba >/dev/null || die "install micromamba first, which fetches the package's Python from conda-forge"
[ "$architecture" = "$native" ] || use_cross_compiler
add_python
add_modules
add_crun
add_help
add_byte_code
add_list_of_components
add_system_files
for format in $formats; do "pack_$format"; done
