"""`history`, `kv history` and `kv rollback`."""
