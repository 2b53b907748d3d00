"""Queries of the history. They return pages that contain only the rows that the client's token may read."""
