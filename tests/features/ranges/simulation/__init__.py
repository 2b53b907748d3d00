"""Deterministic simulation of ranges: the real stores, moves, sessions and router on abstract Raft logs."""
