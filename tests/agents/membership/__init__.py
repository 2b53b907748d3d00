"""Agents that join, leave and return to a cluster."""
