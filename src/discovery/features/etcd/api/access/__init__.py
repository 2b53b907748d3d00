"""Authentication of calls. `guard.py` applies the table in `rules.py` before any handler runs."""
