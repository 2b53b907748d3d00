"""Request handling of a client agent, which is the counterpart of `server/`.

`delegate.py` connects these modules, and forwards the requests that they cannot answer to the servers.
"""
