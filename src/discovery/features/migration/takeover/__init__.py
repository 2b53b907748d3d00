"""The steps of a migration that do not depend on the replaced product.

The command runs once for each new server, and starts it (`new_server.py`, `server_process.py`). One run is the coordinator: it
copies the state and has the old servers stopped (`old_servers.py`). The others wait for its decision (`decision.py`). `steps.py`
has the order of all this, and `Source` there is what `from_consul/` and `from_etcd/` implement.
"""
