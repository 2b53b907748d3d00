"""Reading of the files that etcd writes."""
