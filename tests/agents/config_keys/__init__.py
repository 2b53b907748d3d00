"""Effects of configuration keys that no test of another subject observes (`tests/framework/plugins/effects.py`)."""
