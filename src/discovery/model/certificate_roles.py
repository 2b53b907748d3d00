"""Roles of X.509 certificates."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


def is_ca(certificate: Certificate) -> bool:
    """Return whether a certificate belongs to a CA, so that it may sign others."""
    # Most agents and commands never need this module, which takes long to load.
    from cryptography.x509 import BasicConstraints, ExtensionNotFound

    try:
        return certificate.extensions.get_extension_for_class(BasicConstraints).value.ca
    except ExtensionNotFound:
        return False
