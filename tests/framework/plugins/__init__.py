"""Plugins and marks for pytest that select, schedule and report tests."""
