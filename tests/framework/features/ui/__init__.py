"""Example data for the web UI."""
