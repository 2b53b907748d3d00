"""Settings of the agent's local services and checks."""

import msgspec

from discovery.acl.settings import TokenSlots

from .checks.tls import TlsContexts


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a `LocalState`. Sizes are in bytes."""

    node_name: str
    datacenter: str = "dc1"
    enable_script_checks: bool = False
    """Whether files and the API may define script checks."""
    enable_local_script_checks: bool = False
    """Whether files may define script checks."""
    enable_central_service_config: bool = False
    """Whether config entries are merged into the registrations of proxies. Only the value at the start applies."""
    check_output_max_size: int = 4096
    discard_check_output: bool = False
    check_tls: TlsContexts = msgspec.field(default_factory=TlsContexts)
    """TLS contexts for checks."""
    is_acl_enabled: bool = False
    tokens: TokenSlots = msgspec.field(default_factory=TokenSlots)
    sidecar_min_port: int = 21000
    sidecar_max_port: int = 21255
    expose_min_port: int = 21500
    expose_max_port: int = 21755
