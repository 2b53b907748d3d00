"""Attacks on real agents."""
