"""History queries. Results are paginated, and contain only the rows that the client's token may read."""
