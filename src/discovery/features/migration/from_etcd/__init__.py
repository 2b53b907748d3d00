"""`migrate etcd`: replacement of the members of a running etcd cluster.

`command.py` reads the member's settings (`settings.py`) and checks them (`plan.py`). `source.py` has etcd's part of each step.
The coordinator calls etcd (`client.py`, `connection.py`), follows its changes (`changes.py`), and writes them to the new cluster
(`copy.py`). The new server (`new_server.py`) takes them at a private socket, and opens etcd's URLs on request (`agent.py`).
"""
