"""Behaviour that the HTTP and gRPC endpoints have in common."""
