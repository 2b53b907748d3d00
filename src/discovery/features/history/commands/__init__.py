"""The `history`, `kv history` and `kv rollback` commands."""
