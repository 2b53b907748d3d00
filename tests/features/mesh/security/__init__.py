"""Attacks on the service mesh."""
