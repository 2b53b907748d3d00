"""Tests of whole agents and clusters, by subject."""
