# tools/packaging/package.sh gives rpmbuild a finished tree, which must not be stripped or compiled again.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w9.zstdio
%global _binary_filedigest_algorithm 8

Name: xtreemos
Version: %{xos_version}
Release: 1
Summary: The machines of a virtual organisation as one Linux machine
License: Apache-2.0, and the licences in /opt/xtreemos/licenses
# The private libraries must not satisfy the dependencies of other packages.
AutoReqProv: no
Requires: glibc >= %{glibc}, libgcc, libstdc++, ca-certificates, e2fsprogs, findutils, fuse3, gzip, iproute, nftables
Requires: openssh-clients, procps-ng, python3, systemd-libs, tar, util-linux
Recommends: acl, attr, bubblewrap, fuse-sshfs, openssh-server, restic, unison
Suggests: bash-completion, catatonit, fakeroot, man-db, skopeo, squashfs-tools, xorg-x11-xauth

%description
"xos up --found VO" makes this machine the first of a grid, "xos join TOKEN" one more.
The software is in /opt/xtreemos, with its own Python, crun and CRIU.

%install
cp -al "%{tree}/." "%{buildroot}"

%files
/opt/xtreemos
/usr/bin/*
/usr/lib/systemd/system/xtreemos.service
/usr/share/bash-completion/completions/*
/usr/share/doc/xtreemos
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/zsh/site-functions/_xos
%config(noreplace) /etc/needrestart/conf.d/xtreemos.conf
%config(noreplace) /etc/profile.d/xtreemos-sync.sh

# The scripts are those of the .deb, with dpkg's arguments. rpm's argument is the number of versions that remain installed.
%pre
%include %{scripts}/preinst

%post
[ "$1" = 1 ] || exec /opt/xtreemos/lib/releases keep
set -- configure ""
%include %{scripts}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{scripts}/prerm

# In an upgrade, the files of the old version are gone only now, so the node restarts here.
%postun
if [ "$1" = 0 ]; then
set -- remove
%include %{scripts}/postrm
else
set -- configure earlier
%include %{scripts}/postinst
fi

%posttrans
/opt/xtreemos/lib/releases restore
