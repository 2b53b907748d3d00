"""The gRPC transport and the JSON gateway."""
