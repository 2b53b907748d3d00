"""SQL queries on a copy of the cluster's data: `tables` reads it from the HTTP API, `query` runs the statement."""
