"""Primitives that every layer uses: errors, identifiers and limits. This package imports no other package of the project."""
