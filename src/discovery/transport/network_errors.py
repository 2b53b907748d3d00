"""Descriptions of network errors for operators."""

import os
import socket
import ssl


def describe_network_error(error: BaseException) -> str:
    """Return why a connection has failed, without Python's error codes. Return an empty string if the error has no text."""
    if isinstance(error, ssl.SSLError) and getattr(error, "reason", None):
        detail = getattr(error, "verify_message", "") or error.reason.lower().replace("_", " ")
        return f"TLS error: {detail}"
    if not isinstance(error, OSError) or not error.errno:
        return str(error)
    # These errors have their own numbers. For the others, asyncio replaces the system's text with "Connect call failed".
    has_own_text = isinstance(error, ssl.SSLError | socket.gaierror)
    return (str(error.strerror).partition(" (_ssl.c")[0] if has_own_text else os.strerror(error.errno)).lower()
