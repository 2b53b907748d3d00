"""gRPC interface of the agent. It serves the standard health service."""
