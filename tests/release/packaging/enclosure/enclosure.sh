# First process of an enclosure, which runs in the enclosure's folder. It ends when its input is closed.
set -eu

# Programs in the enclosure cannot change the cgroups, settings and files of the machine, except temporary ones.
for path in /tmp "${TMPDIR:-/tmp}" "$(dirname "$PWD")"; do
    mount --bind "$path" "$path"
done
for path in / /sys $(awk '$2 ~ "^/sys/fs/cgroup" { print $2 }' /proc/mounts); do
    mount -o remount,bind,ro "$path"
done
for name in vm kernel fs; do
    mount --bind -o ro "/proc/sys/$name" "/proc/sys/$name"
done
for path in /run /var/cache /var/lib /var/log /var/tmp /dev/shm; do
    mount -t tmpfs tmpfs $path
done
# crun refuses a mix of both versions of cgroups.
if mountpoint -q /sys/fs/cgroup/unified; then
    umount /sys/fs/cgroup/unified
fi

ip link set lo up
ip link add nodes type bridge
ip address add 10.49.0.1/24 dev nodes
ip link set nodes up
echo ready
exec catatonit -- cat
