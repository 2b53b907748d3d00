"""Replicated data of the etcd API: keys with their history, leases and alarms. No I/O and no protobuf library."""
