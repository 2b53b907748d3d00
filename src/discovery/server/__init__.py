"""Server of the cluster. `server.py` builds the parts, and `features.py` installs the `rpc.py` of features when they are needed.

- `group.py` assembles a replica of a Raft group, and executes the requests of the server port. Range processes use it too.
- `endpoints/` has the RPC methods of the core. Each is added through `context.py` with its handler and its access rule.
- `execution/` decides which server executes a request, and whether this one may answer a read.
- `leader/` has the tasks of the leader.
- `access/` finds the permissions of a token, and applies the rule of a method once, on the server that executes it.

The top-level package `replication` drives Raft, and decides which servers may take part.
"""
