"""Tests of the work that a request can cause."""
