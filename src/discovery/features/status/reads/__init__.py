"""Reads for `discovery status` and the web UI, loaded with the first of them.

Each read is a generator that yields so that the caller can pause. The store may change in these pauses, so a reply has the index
at which the read began: a client that continues from there misses nothing. The reads apply permissions themselves, because counts
and limits must not depend on hidden objects.
"""
