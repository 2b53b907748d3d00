"""Helpers that several test directories or the benchmarks share."""
