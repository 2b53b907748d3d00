"""The router in an agent: it connects `logic/routing.py` to the main group and to the ranges."""
