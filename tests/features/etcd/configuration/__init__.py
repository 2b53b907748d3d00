"""The `etcd` block, and etcd's own flags and configuration file."""
