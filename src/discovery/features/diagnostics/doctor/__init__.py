"""Diagnosis of an agent and its cluster. Each check takes a `Target` and yields findings; `examine.py` lists them."""
