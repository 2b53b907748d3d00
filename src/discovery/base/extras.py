"""Libraries of the optional features, and the command that installs them."""

import shlex
import sys
from importlib.util import find_spec
from typing import Final

LIBRARIES: Final = {
    "cloud": ("botocore>=1.35,<2", "kubernetes-asyncio>=32"),
    "etcd": ("bcrypt>=4",),
    "mesh": ("xds-protos>=1.85,<2",),
    "sql": ("duckdb>=2,<3", "sqlglot>=30.41,<31"),
    "vault": ("hvac>=2.3,<3", "requests>=2.32,<3"),
}
"""Requirements of each extra, as in pyproject.toml."""


def format_install_command(extra: str) -> str:
    """Return the shell command that installs the libraries of `extra` for the running interpreter.

    It names the libraries and not this project, because a registry may have an unrelated package of that name.
    """
    # The environments of `uv tool` have no pip, and the pip in PATH belongs to a different interpreter.
    pip = [sys.executable, "-m", "pip"] if find_spec("pip") else ["pip", "--python", sys.executable]
    return shlex.join([*pip, "install", *LIBRARIES[extra]])
