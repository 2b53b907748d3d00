"""Listening sockets of the client interfaces (HTTP, gRPC): TCP or a socket file, with or without TLS."""
