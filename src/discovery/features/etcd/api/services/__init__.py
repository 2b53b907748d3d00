"""Services of the etcd API. Each takes a `context.Context`, and adds its handlers to a router with `add_to`."""
