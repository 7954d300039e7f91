#!/usr/bin/env bash
# The first process of a sandbox of sandbox.py. Arguments: DIRECTORY TOOLS
set -euo pipefail
[ $$ = 1 ] || { echo "This script mounts over /etc, /run and /sys. Use sandbox.py." >&2; exit 1; }
HERE=$(dirname "$(realpath "$0")")
cd "$1"

mount --make-rprivate /
mkdir -p lib etc etc-work
mount --no-mtab -t tmpfs -o mode=755 tmpfs /run
mkdir /run/{tools,bin,cgroup,sysctl}
mount --bind -o ro "$2" /run/tools
install "$HERE/runc.sh" /run/bin/runc
# The engines would load kernel modules.
ln -s /bin/true /run/bin/modprobe
mount --bind lib /var/lib
mount --bind log /var/log
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work" overlay /etc

# A new sysfs shows the network devices of this namespace. Everything that is shared with the host becomes read-only.
mount --rbind /sys/fs/cgroup /run/cgroup
umount --lazy /sys
mount -t sysfs sysfs /sys
mount --move /run/cgroup /sys/fs/cgroup
for path in $(findmnt --submounts --raw --noheadings --output TARGET /sys); do mount -o remount,bind,ro "$path"; done
for path in /proc/sys/*; do [ "$path" = /proc/sys/net ] || mount --bind -o ro "$path" "$path"; done
# The kubelet demands these values, so ordinary files stand in for the sysctls.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  name=${setting%=*}
  echo "${setting#*=}" >"/run/sysctl/${name##*/}"
  [ ! -e "/proc/sys/$name" ] || mount --bind "/run/sysctl/${name##*/}" "/proc/sys/$name"
done
mount --make-rshared /

hostname worker
ip link set lo up
ip link add uplink up type bridge
ip address add 10.77.0.1/24 dev uplink
ip route add default dev uplink
echo 1 >/proc/sys/net/ipv4/ip_forward
rm -rf /etc/{resolv.conf,hosts,docker,cni}
mkdir -p /etc/cni/net.d
echo 'nameserver 10.77.0.1' >/etc/resolv.conf
printf '127.0.0.1 localhost\n10.77.0.1 worker\n' >/etc/hosts
echo 'tester:x:1500:1500::/var/lib/tester:/bin/bash' >>/etc/passwd
echo 'tester:x:1500:' >>/etc/group
install -d -o 1500 -g 1500 /var/lib/tester

cat >/run/containerd.toml <<'END'
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd-opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/run/tools/usr/lib/cni"
END
PATH=/run/bin:/run/tools/usr/bin:/run/tools/usr/sbin:$PATH
containerd --config /run/containerd.toml >/var/log/containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done
dockerd --containerd /run/containerd/containerd.sock --group tester --exec-opt native.cgroupdriver=cgroupfs \
  >/var/log/dockerd.log 2>&1 &
until docker --host unix:///run/docker.sock version >/dev/null 2>&1; do kill -0 $!; sleep 0.5; done
touch ready
exec tini-static -- sleep infinity
