#!/bin/bash
# boot.sh LAYERS PATH…: mounts the machine of the current folder, and becomes its systemd.
# LAYERS are the lower folders of its root. Each PATH is covered by the file of that name in `hardware`.
set -euo pipefail
umask 022
[ $$ -eq 1 ] || { echo "boot.sh must be the first process of a machine's namespaces" >&2 && exit 1; }

mount -t overlay overlay -o "lowerdir=$1,upperdir=$PWD/upper,workdir=$PWD/work" root
# Containers are overlays too, and cannot write to another one.
mkdir -p root/var/lib/{containerd,kubelet} root/{ec2,shared,host}
mount --bind containerd root/var/lib/containerd
mount --bind kubelet root/var/lib/kubelet
mount --bind ec2 root/ec2
mount --bind ../shared root/shared
mount -t tmpfs -o mode=755 tmpfs root/run

# The machine gets none of the host's disks and consoles. Its kernel log is /dev/null.
mount -t tmpfs -o mode=755 tmpfs root/dev
cp -a /dev/{null,zero,full,random,urandom,tty} root/dev
cp -a /dev/null root/dev/kmsg
mkdir root/dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts root/dev/pts
ln -s pts/ptmx root/dev/ptmx

# Of the kernel's settings, only those of the machine's own network are writable.
mount -t sysfs -o ro sysfs root/sys
mount -t proc proc root/proc
mount --bind root/proc/sys root/proc/sys
mount --bind root/proc/sys/net root/proc/sys/net
mount -o remount,bind,ro root/proc/sys
for path in "${@:2}"; do
  mount --bind "hardware$path" "root$path"
done

# The cgroup namespace makes the machine's cgroup the top of each hierarchy.
mount -t tmpfs -o mode=755 tmpfs root/sys/fs/cgroup
findmnt --raw --noheadings --types cgroup,cgroup2 --output FSTYPE,TARGET,FS-OPTIONS | grep ' /sys/fs/cgroup/' |
  sed -E 's/,release_agent=[^,]*//; s/name=/none,name=/' | while read -r type path options; do
  mkdir "root$path"
  mount -t "$type" -o "$options" "$type" "root$path"
done
find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -a {} root/sys/fs/cgroup \;
mount -o remount,ro root/sys/fs/cgroup

cd root
pivot_root . host
hash -r
umount --lazy /host
mount --make-rshared /
[ ! -w /proc/sys/fs/file-max ] || { echo "the host's kernel settings are writable" >&2 && exit 1; }
mkdir -p /run/systemd/system.conf.d
printf '[Manager]\nDefaultEnvironment=%s\n' "$(</ec2/environment)" >/run/systemd/system.conf.d/ec2.conf
exec setpriv --bounding-set=-sys_boot,-sys_module,-sys_rawio,-sys_time,-syslog,-audit_control,-mac_admin,-wake_alarm \
  env -i container=joinery /lib/systemd/systemd --unit=multi-user.target
