"""gRPC interface of the agent. It serves the standard health service, and passes streaming calls to their handlers."""
