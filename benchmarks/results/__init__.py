"""Recorded results, and the charts that are drawn from them."""
