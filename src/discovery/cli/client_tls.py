"""TLS for the connections of commands to an agent."""

import ssl
from pathlib import Path

from .endpoint import TlsFiles
from .errors import CommandError


def describe_tls_error(error: OSError) -> str:
    """Return the text for a failure of TLS, or empty text for any other error."""
    if not isinstance(error, ssl.SSLError):
        return ""
    return f"tls: {getattr(error, 'verify_message', '') or (error.reason or str(error)).lower().replace('_', ' ')}"


def create_tls_context(files: TlsFiles) -> ssl.SSLContext:
    try:
        if files.ca_file or files.ca_path:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            for certificates in (*([files.ca_file] if files.ca_file else ()), *list_certificates(files.ca_path)):
                context.load_verify_locations(certificates)
        else:
            context = ssl.create_default_context()
        if files.cert:
            context.load_cert_chain(files.cert, files.key or None)
    except (OSError, ssl.SSLError) as error:
        raise CommandError(f"Error connecting to Consul agent: TLS files cannot be used: {error}") from None
    if not files.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def list_certificates(directory: str) -> list[str]:
    """Return all files of a CA directory. OpenSSL alone reads only those whose names are hashes."""
    if not directory:
        return []
    return [str(path) for path in sorted(Path(directory).iterdir()) if path.is_file()]
