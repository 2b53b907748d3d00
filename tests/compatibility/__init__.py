"""Tests against Consul, its clients and tools, and our own previous release."""
