"""Searches for bugs with generated inputs, injected faults and long runs."""
