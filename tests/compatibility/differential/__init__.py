"""Differential test: the same generated requests go to a real Consul and to our agent, and the results are compared.

`README.md` in this directory explains how to run it, and what to do with a difference.
"""
