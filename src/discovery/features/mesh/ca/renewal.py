"""Time at which the owner of a certificate renews it."""

import random
from typing import Final

from discovery.features.mesh.schema import IssuedCertificate

_EARLIEST: Final = 0.6
_LATEST: Final = 0.9
ROTATION_SECONDS: Final = 30.0
"""Maximum random delay before a certificate is renewed after a change of the root, or after a failed attempt."""


def choose_renewal_time(certificate: IssuedCertificate, rng: random.Random) -> int:
    """Return a random time between 60% and 90% of the certificate's lifetime, in nanoseconds since 1970.

    The time is random so that certificates that were created together are not all renewed together.
    """
    lifetime = certificate.valid_before - certificate.valid_after
    return int(certificate.valid_after + lifetime * rng.uniform(_EARLIEST, _LATEST))
