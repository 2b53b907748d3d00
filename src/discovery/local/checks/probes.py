"""Creation of the probe for each type of check that has an interval."""

import ssl
from collections.abc import Callable
from typing import Final

from discovery.model.definitions import CheckSpec
from discovery.model.duration import Duration

from ..definitions import is_script
from .docker import DockerProbe
from .grpc import GrpcProbe
from .h2ping import H2PingProbe
from .http import HttpClient, HttpProbe
from .os_service import OsServiceProbe
from .result import Probe, Result
from .script import ScriptProbe
from .tcp import TcpProbe
from .tls import TlsContexts
from .udp import UdpProbe

_TIMEOUT: Final = Duration.from_seconds(10)
_SCRIPT_TIMEOUT: Final = Duration.from_seconds(30)


class _TlsProbe:
    """Probe over TLS. It is created again when a reload has replaced the TLS contexts since its last run."""

    def __init__(
        self, create: Callable[[ssl.SSLContext], Probe], spec: CheckSpec, tls: Callable[[], TlsContexts], *, http2: bool = False
    ) -> None:
        """Raise `RequestFailed` if there is no usable context."""
        self._create = create
        self._spec = spec
        self._tls = tls
        self._http2 = http2
        self._context = tls().context(spec, http2=http2)
        self._probe = create(self._context)

    async def run(self) -> Result:
        context = self._tls().context(self._spec, http2=self._http2)
        if context is not self._context:
            self._context, self._probe = context, self._create(context)
        return await self._probe.run()


def create_probe_of_type(check_type: str, spec: CheckSpec, limit: int, http: HttpClient, tls: Callable[[], TlsContexts]) -> Probe:
    """Return the probe for `spec`. `limit` is that of its output in bytes, `tls` returns the current TLS contexts."""
    configured = spec.timeout if spec.timeout > 0 else _SCRIPT_TIMEOUT if is_script(spec) else _TIMEOUT
    timeout, args = configured.seconds, spec.args or spec.script_args or []
    match check_type:
        case "http":
            # Plain HTTP may be redirected to HTTPS.
            return _TlsProbe(lambda context: HttpProbe(spec, http, timeout, limit, context), spec, tls)
        case "tcp" if spec.tcp_use_tls:
            return _TlsProbe(lambda context: TcpProbe(spec.tcp, timeout, context, spec.tls_server_name), spec, tls)
        case "tcp":
            return TcpProbe(spec.tcp, timeout)
        case "udp":
            return UdpProbe(spec.udp, timeout)
        case "grpc" if spec.grpc_use_tls:
            return _TlsProbe(lambda context: GrpcProbe(spec.grpc, timeout, context, spec.tls_server_name), spec, tls, http2=True)
        case "grpc":
            return GrpcProbe(spec.grpc, timeout, None)
        case "h2ping" if spec.h2ping_use_tls:
            return _TlsProbe(
                lambda context: H2PingProbe(spec.h2ping, timeout, context, spec.tls_server_name),
                spec,
                tls,
                http2=True,
            )
        case "h2ping":
            return H2PingProbe(spec.h2ping, timeout, None)
        case "docker":
            return DockerProbe(spec.docker_container_id, args, timeout, limit)
        case "script":
            return ScriptProbe(args, timeout, str(configured), limit)
        case "os_service":
            return OsServiceProbe(spec.os_service, timeout)
        case _:
            raise AssertionError(f"check {spec.check_id!r} has the unknown type {check_type!r}")
