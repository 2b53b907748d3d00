"""Built-in proxy of the service mesh (`connect proxy`), which forwards TCP over mutual TLS. It uses only the HTTP API.

`process.py` starts the watches and `listeners.py`. `protections.py` applies config entries. `streams.py` forwards the data.
"""
