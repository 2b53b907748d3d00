"""Entry point of the program that PyInstaller builds."""

import os
import runpy
import sys

from discovery.__main__ import main

AUTHORITY_FILES = ("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/ca-bundle.pem")
"""The public CAs of Fedora and RHEL, and of SUSE."""


def restore_environment() -> None:
    """Undo the changes of PyInstaller's loader, which would make script checks load our copies of system libraries."""
    os.environ.pop("LD_LIBRARY_PATH", None)
    if (original := os.environ.pop("LD_LIBRARY_PATH_ORIG", None)) is not None:
        os.environ["LD_LIBRARY_PATH"] = original
    for name in list(os.environ):
        if name.startswith("_PYI_"):
            del os.environ[name]


def select_authorities() -> None:
    """Use the system's CAs. Our copy of OpenSSL looks for them only where Debian has them."""
    is_selected = "SSL_CERT_FILE" in os.environ or "SSL_CERT_DIR" in os.environ
    if not is_selected and (file := next(filter(os.path.isfile, AUTHORITY_FILES), None)):
        os.environ["SSL_CERT_FILE"] = file


restore_environment()
select_authorities()
match sys.argv[1:]:
    # Commands such as `migrate` start helper processes with `sys.executable -P -m MODULE`, and `sys.executable` is this program.
    case ["-P", "-m", module, *arguments] if module.partition(".")[0] == "discovery":
        sys.argv[1:] = arguments
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    case _:
        raise SystemExit(main())
