"""Counterpart of `server/` in a client agent: `client.py` forwards requests, and the other modules reduce their number."""
