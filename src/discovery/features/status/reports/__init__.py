"""What each server reports for the page Cluster: its metrics of the last hour, its certificates and its backups."""
