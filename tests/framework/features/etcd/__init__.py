"""Servers and clients for etcd's API."""
