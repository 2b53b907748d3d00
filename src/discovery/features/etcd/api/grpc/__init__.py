"""gRPC transport of the etcd API. Source: the gRPC document "gRPC over HTTP2"."""
