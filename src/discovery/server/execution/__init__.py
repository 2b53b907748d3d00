"""Execution of requests: choice of the server and the datacenter, consistency of reads, and blocking queries."""
