"""HTTP/1.1 on the etcd port: the JSON gateway to all gRPC methods, and pages such as `/version`."""
