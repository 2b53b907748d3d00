"""Request handling of a client agent, which is the counterpart of `server/`.

`daemon/client_mode.py` connects these modules, and forwards the requests that they cannot answer to the servers.
"""
