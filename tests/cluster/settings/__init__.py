"""Effects of configuration keys that no test of another subject observes (`tests/support/effects.py`)."""
