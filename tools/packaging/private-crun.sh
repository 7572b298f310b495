#!/bin/bash
# Puts crun and CRIU of a newer suite into a private prefix: private-crun.sh PREFIX [ARCHITECTURE]. The machine's own packages are not touched.
#
# The mirror, its key and the way to it come from the machine's own apt configuration. apt resolves the packages against an empty
# status file, so the prefix gets the loader and all libraries too. Layout: libexec/{crun,criu}, lib/ (with the loader as ld.so),
# bin/{crun,criu} = tools/packaging/prefixed.c, which finds its prefix wherever it is mounted, and licenses/.
#
# Debian needs two suites: its CRIU 4.1 cannot save any socket on Linux 6.16 or newer, and crun 1.24 to 1.28, which come with CRIU 4.2, cannot
# restore a sandbox that hides a folder. Before CRIU 4.2.1, a saved process can forge its credentials (CVE-2026-18107).
set -euo pipefail
prefix=$(realpath -m "$1")
architecture=${2:-$(dpkg --print-architecture)}
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

. /etc/os-release
case "$ID" in
debian) origin=Debian crun_suite=trixie suite=forky component=main keyring=debian-archive-keyring.gpg ;;
ubuntu) origin=Ubuntu crun_suite=resolute suite=resolute component='main universe' keyring=ubuntu-archive-keyring.gpg ;;
*) echo "no newer suite is known for $ID" && exit 1 ;;
esac
archives=$(apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI) $(RELEASE)' 'Created-By: Packages')
mirror=$(awk -v origin="$origin" '$1 == origin && $2 == "main" && $3 !~ /security/ { print $3; exit }' <<<"$archives")
security=$(awk -v origin="$origin" '$1 == origin && $2 == "main" && $4 ~ /-security$/ { print $3; exit }' <<<"$archives")
[ -n "$mirror" ] || { echo "no $origin mirror among this machine's apt sources" && exit 1; }

mkdir -p "$work/lists/partial" "$work/cache/archives/partial" "$work/root"
: >"$work/status"
source_line() { echo "deb [signed-by=/usr/share/keyrings/$keyring] $1 $2 $component"; }
for one in $crun_suite $suite; do source_line "$mirror" "$one"; done | uniq >"$work/sources.list"
if [ -n "$security" ]; then
	source_line "$security" "$crun_suite-security" >>"$work/sources.list"
elif [ -n "${XOS_NEEDS_SECURITY_ARCHIVE:-}" ]; then
	echo "no $origin security archive among this machine's apt sources" && exit 1
fi
# The C library comes from crun's suite, too, because that suite gets security updates.
printf 'Package: crun src:glibc\nPin: release n=%s*\nPin-Priority: 990\n' "$crun_suite" >"$work/preferences"
private_apt() {
	apt-get -q -y -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::Lists="$work/lists" \
		-o Dir::State::status="$work/status" -o Dir::State::extended_states="$work/extended" -o Dir::Cache="$work/cache" \
		-o Dir::Etc::preferences="$work/preferences" -o APT::Update::Error-Mode=any \
		-o APT::Architecture="$architecture" -o APT::Architectures="$architecture" \
		-o APT::Install-Recommends=0 -o Acquire::Languages=none -o Debug::NoLocking=1 -o APT::Sandbox::User="$(id -un)" "$@"
}
private_apt update
private_apt --download-only install crun criu libcriu2
criu=$(dpkg-deb -f "$work"/cache/archives/criu_*.deb Version)
dpkg --compare-versions "$criu" ge 4.2.1 || { echo "$origin $suite has only CRIU $criu, and 4.2.1 is needed" && exit 1; }
for package in "$work"/cache/archives/*.deb; do dpkg -x "$package" "$work/root"; done

rm -rf "$prefix.new"
mkdir -p "$prefix.new"/{bin,lib,libexec}
find "$work/root" -path '*/bin/crun' -o -path '*/sbin/criu' | xargs -I{} install -m 755 {} "$prefix.new/libexec/"
find "$work/root" -regex '.*/lib/[^/]*-linux-gnu[^/]*/lib[^/]*\.so[^/]*' \( -type f -o -type l \) -exec cp -P {} "$prefix.new/lib/" \;
cp -L "$(find "$work/root" -name 'ld-linux*.so*' | head -n 1)" "$prefix.new/lib/ld.so"
for package in "$work"/cache/archives/*.deb; do
	name=$(dpkg-deb -f "$package" Package)
	install -Dm 644 -t "$prefix.new/licenses/apt/$name" "$work/root/usr/share/doc/$name/copyright"
	dpkg-deb -W --showformat "$origin"' ${source:Package} ${source:Version}\n' "$package" >"$prefix.new/licenses/apt/$name/VERSION"
done
gcc -O2 -Wall -Wextra -Werror -static "$here/prefixed.c" -o "$prefix.new/bin/crun"
cp "$prefix.new/bin/crun" "$prefix.new/bin/criu"
if [ "$architecture" = "$(dpkg --print-architecture)" ]; then
	"$prefix.new/bin/crun" --version
	"$prefix.new/bin/criu" --version
fi
rm -rf "$prefix"
mv "$prefix.new" "$prefix"
