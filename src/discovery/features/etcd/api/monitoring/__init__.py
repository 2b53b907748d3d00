"""Health checks and metrics, with the paths and names of etcd."""
