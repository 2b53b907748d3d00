"""Request handling of a client agent, which is the counterpart of `server/`.

`client.py` forwards requests to the servers. The other modules reduce the number of requests that must be forwarded.
"""
