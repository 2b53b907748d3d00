"""Proxies and gRPC clients for the service mesh."""
