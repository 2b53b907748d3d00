"""Helpers that run one optional feature, shared by its tests and the benchmarks."""
