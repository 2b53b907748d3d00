"""Primitives that every layer uses: errors, identifiers, limits and backoff. This package imports no other project package."""
