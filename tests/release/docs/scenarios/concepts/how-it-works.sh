servers="10.0.0.1 10.0.0.2 10.0.0.3" start_cluster
