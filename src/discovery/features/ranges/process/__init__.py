"""Range processes: child processes of a server that host its range replicas.

| runs in       | module            | job                                                                     |
|---------------|-------------------|-------------------------------------------------------------------------|
| any agent     | `group_client.py` | sends an RPC to a range's leader, or to any of its voters               |
| server        | `manager.py`      | watches the range table, and decides which replicas to run              |
|               | `directories.py`  | creates and deletes the replicas' directories                           |
|               | `child.py`        | supervises one process, and hands connections over to it                |
| range process | `host.py`         | opens and closes replicas                                               |
|               | `group.py`        | runs one replica: its Raft node, store, dispatcher and endpoints        |
|               | `port.py`         | serves Raft and RPC connections                                         |
|               | `server_link.py`  | calls the main group through the server                                 |
|               | `server_check.py` | detects when the server's view of tokens and sessions is stale          |

`addresses.py` defines how processes and replicas are named. `calls.py` defines the format of RPC calls to a range, and
`messages.py` defines the messages between a server and its range process.
"""
