"""Certificates of Connect: names, settings, and the creation and signing of certificates. Callers pass in the time.

Only `certificates` needs the package `cryptography`, which takes long to load. Import it when it is needed, in a thread.
"""
