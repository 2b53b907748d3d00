"""Comparisons that run the same load against Consul, etcd and this checkout. Run one with `scripts/bench NAME`."""
