"""Error for invalid client settings. It has its own module, because even commands that open no connection import it."""


class EndpointError(Exception):
    """Unusable address, credentials or TLS files. Unlike after a `RequestError`, a retry cannot succeed."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"Error connecting to Consul agent: {problem}")


class ProtocolError(OSError):
    """Failure of a proxy, or of TLS or HTTP on an open connection. Its text is ready to be shown to the user."""
