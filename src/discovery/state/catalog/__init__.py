"""The catalog of nodes, services and health checks."""
