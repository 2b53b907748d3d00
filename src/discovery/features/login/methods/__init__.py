"""Logins with credentials of other systems.

`verification` checks a bearer token and returns its attributes. `bindings` returns the permissions for them.
"""
