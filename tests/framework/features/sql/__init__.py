"""Agents with a SQL port, and a comparison of their tables with the HTTP API."""
