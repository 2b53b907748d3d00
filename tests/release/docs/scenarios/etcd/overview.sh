# The examples run on a server.
servers=10.0.0.5 clients=10.0.0.6 start_cluster
#: before $ discovery snapshot restore
etcdutl snapshot status backup.db
etcdctl put color red
#: after ## Back up and restore
retry 'etcdctl get color | grep blue'
#: instead $ etcdctl user add root
etcdctl user add root:secret
#: instead $ etcdctl user add patroni
etcdctl user add patroni:secret
#: after ## Enable authentication
etcdctl --user=patroni:secret put /service/leader db1
if etcdctl --user=patroni:secret get color; then exit 1; fi
export ETCDCTL_USER=root:secret
