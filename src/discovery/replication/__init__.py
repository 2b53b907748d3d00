"""Replication of the state with Raft: log, snapshots, connections, creation and recovery of the cluster."""
