"""Routing of requests to the range that owns their keys."""
