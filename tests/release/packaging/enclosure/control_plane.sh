# Start the control plane, CoreDNS and $1 nodes (at most three) in the background. Runs in an enclosure, in its folder.
set -eu
scripts=$(dirname "$0")

openssl genrsa -out accounts.key 2048
echo admin,admin,1,system:masters >tokens.csv
cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://10.49.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: admin}}]
END
cat >Corefile <<END
.:53 {
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $PWD/kubeconfig test
        ttl 30
    }
    cache 30
    reload 2s 1s
}
END
printf '#!/bin/sh\nexec crun --cgroup-manager=disabled "$@"\n' >crun-without-cgroups
chmod +x crun-without-cgroups

etcd --data-dir=etcd --unsafe-no-fsync >etcd.log 2>&1 &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=pki --advertise-address=10.49.0.1 --token-auth-file=tokens.csv \
    --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/20 --kubelet-preferred-address-types=InternalIP \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
    --service-account-issuer=https://kubernetes.default.svc >kube-apiserver.log 2>&1 &
api_server=$!

for number in $(seq "$1"); do
    mkdir "node$number"
    ip netns add "node$number"
    ip link add "node$number" master nodes up type veth peer name eth0 netns "node$number"
    ip route add "10.244.$number.0/24" via "10.49.0.1$number"
done
ip route add 10.96.0.0/20 via 10.49.0.11

until kubectl --kubeconfig=kubeconfig get --raw /readyz; do
    kill -0 $api_server
    sleep 1
done
# A busy machine must not make a node count as lost.
kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --node-monitor-grace-period=300s \
    --service-account-private-key-file=accounts.key --root-ca-file=pki/apiserver.crt \
    --flex-volume-plugin-dir=volume-plugins >kube-controller-manager.log 2>&1 &
kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 >kube-scheduler.log 2>&1 &
coredns -conf Corefile >coredns.log 2>&1 &
for number in $(seq "$1"); do
    env --chdir="node$number" nsenter --net="/run/netns/node$number" unshare --mount --pid --uts --ipc --fork --mount-proc \
        sh "$scripts/node.sh" $number >"node$number/node.log" 2>&1 &
    # This process, unshare, has the mounts of the node.
    echo $! >"node$number/pid"
done
