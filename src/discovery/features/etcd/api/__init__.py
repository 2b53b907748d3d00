"""The v3 API of etcd, over gRPC and JSON. Only servers with `etcd { enabled = true }` import this package.

`transport/grpc/` admits a connection, and serves gRPC or passes HTTP/1 to `gateway/`. `access/` identifies the caller, and
`services/` converts the request into an operation. `services/context.py` groups the writes of one loop iteration for the leader.
`watching/` finds the events of watchers, `monitoring/` has health checks and metrics, and `export/` writes etcd's database file.
"""
