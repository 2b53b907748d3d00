"""Range processes: child processes of a server, which hold the replicas of ranges.

| runs in       | module            | job                                                                     |
|---------------|-------------------|-------------------------------------------------------------------------|
| any agent     | `group_client.py` | calls a method at the leader of a range, or at any of its voters        |
| server        | `manager.py`      | follows the range table, and decides which replicas run                 |
|               | `directories.py`  | creates and deletes their directories                                   |
|               | `child.py`        | supervises one process, and passes connections to it                    |
| range process | `host.py`         | opens and closes replicas                                               |
|               | `group.py`        | one replica: Raft node, store, dispatcher and endpoints                 |
|               | `port.py`         | serves the connections for Raft and RPC                                 |
|               | `server_link.py`  | calls the main group through the server                                 |
|               | `server_check.py` | notices that the server does not know the current tokens and sessions   |

`addresses.py` names processes and replicas, `calls.py` has the form of RPC calls to a range, and `messages.py` that of the
channel between a server and its process.
"""
