"""Scripts that give the guest an institute's software in /apps, and in /data an automounted NFS export with root squashing."""

SET_UP = r"""
groupadd -g 6000 lab-nfs; groupadd -g 6001 staffers; useradd -u 5001 -g staffers -G lab-nfs anna
mkdir -p /export /data/lab /apps/hello /apps/modules
install -d -m 2770 -g lab-nfs /export/lab
printf '#!/bin/sh\necho hello\n' >/apps/hello/hello; chmod +x /apps/hello/hello
printf '#%%Module\nprepend-path PATH /apps/hello\n' >/apps/modules/hello
cat >/apps/fit.sh <<'END'
#!/bin/bash
#SBATCH --chdir=/data/lab
#SBATCH --output=fit.out
module load hello
cp /bin/sleep nap; ./nap 1000 &
exec 3>>result
echo $XOS_JOB >&3
echo $XOS_JOB
hello; sync fit.out
until ls | grep -qx go; do sleep 1; done
echo $(id -un):$(id -gn) >&3
kill $!
END
echo '/export/lab 127.0.0.1(rw,fsid=0,root_squash,no_subtree_check)' >/etc/exports
systemctl start nfs-server
systemd-mount --quiet --fsck=no --automount=yes -t nfs4 -o actimeo=1 127.0.0.1:/ /data/lab
"""
TEAR_DOWN = "umount -cl /data/lab; systemctl stop data-lab.automount nfs-server"

STRICT_SERVER = r"""
mkdir -p /export/homes /homes /run/systemd/logind.conf.d
useradd -u 5002 -p '*' -s /bin/bash -d /homes/erik erik
mkdir -m 700 /export/homes/erik; cp -r /root/.ssh /export/homes/erik; chown -R erik: /export/homes/erik
echo '/export/homes 127.0.0.1(rw,fsid=0,root_squash,no_subtree_check)' >/etc/exports
nfsconf --set nfsd grace-time 10; nfsconf --set nfsd lease-time 10
systemctl start nfs-server; mount -t nfs4 127.0.0.1:/ /homes
printf '[Login]\nKillUserProcesses=yes\nUserStopDelaySec=0\n' >/run/systemd/logind.conf.d/kill.conf
systemctl mask --now polkit; systemctl restart systemd-logind
systemd-run --quiet --collect -u erik-stays ssh -F none -oStrictHostKeyChecking=no -N erik@127.0.0.1
"""
"""A server that kills processes at logout and forbids lingering. erik has a home on NFS, and one login that stays open."""
END_STRICT_SERVER = """
systemctl stop erik-stays; loginctl disable-linger erik; loginctl terminate-user erik
rm /run/systemd/logind.conf.d/kill.conf; systemctl unmask polkit; systemctl restart systemd-logind
umount /homes || umount -fl /homes; systemctl stop nfs-server
"""
