"""Clients that put load on a cluster and check its answers."""
