"""Logins with credentials of other systems.

`verification` checks a bearer token and returns its attributes, and `oidc` does so for a login in a browser.
`bindings` returns the permissions for them.
"""
