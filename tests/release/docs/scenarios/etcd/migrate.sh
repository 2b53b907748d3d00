# No cluster is needed. tests/features/etcd/kubernetes/test_control_plane.py runs the commands for kubeadm.
#: background $ etcd --data-dir=data
#: after $ discovery migrate etcd
PID=$(grep -oP 'as process \K\d+' "$scratch/last")
#: after $ kill
retry '! kill -0 "$PID"'
#: background $ etcd --data-dir=restored
#: after ## Roll back to etcd
retry 'etcdctl get color | grep blue'
