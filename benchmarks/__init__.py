"""Benchmarks of running agents. README.md lists them."""
