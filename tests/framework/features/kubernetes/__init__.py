"""A real Kubernetes API server, and objects to store in it."""
