# First process of the node with the number $1. Runs in the node's folder, which is in the enclosure's folder.
set -eu
number=$1 enclosure=$(dirname "$PWD")

hostname "node$number"
mkdir lib log cni
mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
for name in vm kernel fs; do
    mount --bind -o ro "/proc/sys/$name" "/proc/sys/$name"
done
# The kubelet insists on these settings, which apply to the whole machine. It gets ordinary files instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=/run/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

ip link set lo up
ip address add "10.49.0.1$number/24" dev eth0
ip link set eth0 up
ip route add default via 10.49.0.1
for other in 1 2 3; do
    [ $other = "$number" ] || ip route add "10.244.$other.0/24" via "10.49.0.1$other"
done

cat >cni/10.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24"}}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {BinaryName = "$enclosure/crun-without-cgroups"}
[plugins."io.containerd.monitor.v1.cgroups"]
no_prometheus = true
END
# The kubelet has no authentication. Only the enclosure can reach it.
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: /var/lib/volume-plugins
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
resolvConf: ""
clusterDNS: [10.49.0.1]
clusterDomain: cluster.local
END

containerd --config=containerd.toml >containerd.log 2>&1 &
containerd=$!
until ctr version; do
    kill -0 $containerd
    sleep 1
done
for archive in "$enclosure"/images/*; do
    ctr --namespace=k8s.io images import "$archive"
done
kubelet --config=kubelet.yaml --kubeconfig="$enclosure/kubeconfig" --node-ip="10.49.0.1$number" --housekeeping-interval=60s \
    --node-labels="topology.kubernetes.io/zone=zone$number" >kubelet.log 2>&1 &
kube-proxy --kubeconfig="$enclosure/kubeconfig" --cluster-cidr=10.244.0.0/16 --oom-score-adj=0 --conntrack-max-per-core=0 \
    --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 >kube-proxy.log 2>&1 &
exec catatonit -P
