"""The v3 API of etcd, over gRPC and JSON. Only servers with `etcd { enabled = true }` import this package."""
