"""Blocking client for the agent's HTTP API, used by commands, the SQL process and the built-in proxy.

Only `replies` imports a third-party library. Short commands do not use it, so that they start quickly.
"""
