"""Simulations that search from a seed: of Raft alone (`raft`), and of fleets of whole agents (`fleet`)."""
