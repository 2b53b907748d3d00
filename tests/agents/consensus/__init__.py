"""Leader elections, replication and consistent reads."""
