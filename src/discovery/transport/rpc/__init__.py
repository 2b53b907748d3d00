"""Consul RPC: client pool, server, forwarding and snapshot transfer.

Concurrent writes share one call (`batches.py`), and a busy client agent sends them to the leader directly (`LeaderLookup`).
A long reply is encoded while the client reads it (`backlog.py`).
"""
