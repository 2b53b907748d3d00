"""Tests with real Consul agents and the real command line of Consul."""
