"""The store in the format of etcd's database, for snapshots and hashes. `buckets.py` has the content, `bbolt.py` the file."""
