"""TLS context for clients of an agent or of another system."""

import ssl


def create_client_context(*, ca_file: str | None = None, ca_pem: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the given CAs, or else those of the system. Blocks. Raises `OSError` for unusable CAs.

    As in Consul, a trusted CA may be an intermediate, and certificates may omit extensions that RFC 5280 requires. Many CAs of
    Kubernetes and etcd omit them, and `ssl.create_default_context` rejects those.
    """
    context = ssl.create_default_context(cafile=ca_file, cadata=ca_pem)
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
