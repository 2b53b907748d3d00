"""The SQL process, a child of the agent. At worst a statement ends this process, and the agent starts a new one.

Its event loop serves the sockets: `server.py` accepts connections, `handshake.py` reads their first messages, `tokens.py` has
the agent check passwords, and `connection.py` serves a client after its login. Statements run in threads (`worker.py`), within
the limit of `memory.py`. The process has no token of its own: it sends the client's with each request to the agent's HTTP API.
"""
