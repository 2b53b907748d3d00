"""What a session does besides running queries: session commands, settings, and reads and writes of `kv`."""
