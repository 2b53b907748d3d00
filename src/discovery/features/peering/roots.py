"""Validation of a peer's roots. Import this module only when it is needed, because `cryptography` is slow to import."""

from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from discovery.base.errors import InvalidRequest
from discovery.syntax.pem import load_certificates

MAX_ROOTS: Final = 32


def normalize_roots(roots: Sequence[str]) -> list[str]:
    """Return the certificates in PEM texts, without anything else. Raises `InvalidRequest`.

    Envoy rejects a whole listener for one invalid root, so the roots of a peer could otherwise stop the updates of local proxies.
    """
    try:
        certificates = [each for text in roots for each in load_certificates(text)]
        if not 0 < len(certificates) <= MAX_ROOTS:
            raise InvalidRequest(f"the trust bundle has {len(certificates)} roots, expected 1 to {MAX_ROOTS}")
        for each in certificates:
            _ = each.public_key(), each.subject, each.issuer, each.extensions
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension,
            x509.UnsupportedGeneralNameType):  # fmt: skip
        raise InvalidRequest("a root is not a certificate in PEM format") from None
    return [each.public_bytes(Encoding.PEM).decode() for each in certificates]
