"""Blocking queries, and the streamed views that answer them on client agents."""
