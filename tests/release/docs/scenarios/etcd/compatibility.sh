# The examples run on a server.
servers=10.0.0.5 clients=10.0.0.6 server_hcl='etcd { enabled = true } acl { default_policy = "allow" }' start_cluster
# etcdutl and etcdctl are installed together, and the test looks for the former.
etcdutl version
