"""Server side of the etcd API. A server imports it if the API is enabled, or if its state has etcd data.

`backend.py` finds the leader for the API, and `leader.py` executes what arrives there. `lease_timers.py` and `compaction.py`
decide when leases and history end.
"""
