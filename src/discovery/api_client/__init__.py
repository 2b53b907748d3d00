"""Blocking client for the agent's HTTP API, used by commands, the SQL process and the built-in proxy.

It imports no third-party library, so that short commands start quickly.
"""
