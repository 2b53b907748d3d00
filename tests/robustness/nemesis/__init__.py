"""Linearizability while servers are killed, paused and partitioned."""
