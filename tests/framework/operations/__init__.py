"""Shortcuts that configure agents, operate them and read their state."""
