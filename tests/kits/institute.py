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
