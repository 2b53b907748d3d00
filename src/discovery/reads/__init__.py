"""Reads that an agent answers from its own copies of the servers' data, also during an outage.

DNS and HTTP share these copies. `docs/contributing/architecture.md` follows a lookup through the modules.
"""
