"""Federated datacenters, and replication from the primary datacenter."""
