"""Built-in proxy of the service mesh (`connect proxy`), which forwards TCP over mTLS. It uses only the agent's HTTP API.

A proxy belongs to one service. Its *inbound* listener accepts connections from other proxies, checks the intentions, and forwards
them to the service. An *upstream* is a service that this service calls. For each upstream, the proxy has a local listener, and
forwards its connections to the upstream's proxies.

Begin with `process.py`, which starts the blocking queries and the listeners (`listeners.py`). `protections.py` applies the
config entries, and `streams.py` forwards the data.
"""
