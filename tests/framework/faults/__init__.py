"""Faults and attacks that tests inject into running agents."""
