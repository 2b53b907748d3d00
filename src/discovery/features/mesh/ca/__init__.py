"""Certificates of the mesh: their names, the CA configuration, and creation and signing. Callers pass in the time.

Only the module `certificates` needs the package `cryptography`, which is slow to import. So import that module only when it is
needed, in a thread.
"""
