"""Roles of X.509 certificates."""

lazy from cryptography.x509 import BasicConstraints, Certificate, ExtensionNotFound


def is_ca(certificate: Certificate) -> bool:
    """Return whether a certificate belongs to a CA, so that it may sign others."""
    try:
        return certificate.extensions.get_extension_for_class(BasicConstraints).value.ca
    except ExtensionNotFound:
        return False
