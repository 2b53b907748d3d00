"""`discovery init`."""
