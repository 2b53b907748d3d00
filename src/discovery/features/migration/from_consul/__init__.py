"""`migrate consul`: replacement of the servers of a running Consul cluster.

`command.py` checks the configuration (`plan.py`) and the agents (`agents.py`). `source.py` has Consul's part of each step. The
coordinator copies the state and has Consul stopped (`takeover.py`, `client.py`).
"""
