"""Diagnosis of an agent and its cluster. `examine.py` runs the checks of the other modules."""
