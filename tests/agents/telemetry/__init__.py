"""Logs, metrics and alerts of running agents."""
