"""The CPU time of everyday operations that no cached response can answer. `__main__.py` describes the method."""
