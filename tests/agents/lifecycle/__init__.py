"""Startup, reload and shutdown of an agent."""
