"""Authentication of calls. `guard.py` applies its table of rules before any handler runs."""
