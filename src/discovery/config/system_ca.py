"""The operating system's trusted CAs, for uses that need them in one file."""

import os
import ssl
from typing import Final

_DEBIAN_FILE: Final = "/etc/ssl/certs/ca-certificates.crt"
_SUSE_FILE: Final = "/etc/ssl/ca-bundle.pem"


def find_system_ca_file() -> str:
    """Return the path of a PEM file with the system's CAs, or an empty string if there is none.

    OpenSSL has one default file. In our Linux packages it is Red Hat's, which other distributions do not have.
    """
    return ssl.get_default_verify_paths().cafile or next(filter(os.path.isfile, (_DEBIAN_FILE, _SUSE_FILE)), "")
