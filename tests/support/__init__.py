"""Helpers and plugins of pytest that the whole suite uses, and their own tests."""
