"""Migrations from real Consul and etcd clusters, and back to Consul."""
