"""Error for invalid client settings. It has its own module, because even commands that open no connection import it."""


class EndpointError(Exception):
    """Unusable address, credentials or TLS files. Unlike after a `RequestError`, a retry cannot succeed."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"Error connecting to Consul agent: {problem}")
