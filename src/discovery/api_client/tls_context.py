"""TLS context for clients of an agent or of another system."""

import ssl
from pathlib import Path

from discovery.tls_contexts import create_context, load_cas, load_key_pair, select_ca_files


def create_client_context(
    *,
    ca_file: str | None = None,
    ca_pem: str | None = None,
    ca_path: str = "",
    cert_file: str = "",
    key_file: str = "",
    verify: bool = True,
) -> ssl.SSLContext:
    """Return a context that trusts the given CAs, or else those of the system. Blocks. Raises `OSError` for unusable files.

    Without `key_file`, the key is in `cert_file`.
    """
    context = create_context(ssl.SSLContext, verify=verify)
    for source in filter(None, (ca_pem, *select_ca_files(ca_file or "", ca_path))):
        load_cas(context, source)
    # Loading the certificates of the system takes long, and without verification they have no effect.
    if verify and not (ca_file or ca_pem or ca_path):
        context.load_default_certs()
    if cert_file:
        load_key_pair(context, Path(cert_file), Path(key_file or cert_file))
    return context
