"""Conformance suite: replays requests that were recorded with a real Consul, and compares the responses (README.md)."""
