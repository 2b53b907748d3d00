"""Sockets of the agent, apart from those of gossip and DNS.

`listener.py` is the server port, whose first byte selects the protocol: `rpc/` or `raft/`, with or without TLS (`tls.py`).
`listeners/` has the listening sockets of the client interfaces, and `grpc/` the gRPC server.
"""
