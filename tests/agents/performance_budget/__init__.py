"""Limits on the work that everyday operations may do (docs/contributing/testing.md#performance-budget)."""
