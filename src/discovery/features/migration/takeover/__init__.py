"""`migrate consul`: replacement of the servers of a running Consul cluster.

The command runs once for each new server. Each run checks its configuration (`plan.py`) and starts its server (`new_server.py`,
`server_process.py`). One of them is the coordinator: it copies the state and has Consul stopped (`takeover.py`, `consul.py`). The
others wait for its decision. `steps.py` has the order of all this.
"""
