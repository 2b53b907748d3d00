"""Entry point of the xDS server. The first call of a proxy loads it."""

from typing import TYPE_CHECKING, Final

from discovery.acl.settings import AccessOptions
from discovery.config.options import Options
from discovery.daemon.mode import AgentMode
from discovery.features.mesh.http.leaf_certificates import LeafCertificates
from discovery.local.services import LocalState
from discovery.tasks import load_module
from discovery.transport.grpc.streams import GrpcError, Status, Stream

if TYPE_CHECKING:
    from discovery.features.mesh.xds.queries import SharedQueries

XDS_PATH: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


class XdsHandler:
    """Handler for the calls of `XDS_PATH`."""

    def __init__(
        self, options: Options, mode: AgentMode, local: LocalState, leaves: LeafCertificates, access: AccessOptions
    ) -> None:
        self._options = options
        self._mode = mode
        self._local = local
        self._leaves = leaves
        self._access = access
        self._queries: SharedQueries = {}

    async def __call__(self, stream: Stream) -> None:
        try:
            await load_module("discovery.features.mesh.xds.server")
        except ModuleNotFoundError as error:
            text = f"the agent lacks the module {error.name}, install it with: pip install 'discovery[mesh]'"
            raise GrpcError(Status.UNIMPLEMENTED, text) from None
        from discovery.features.mesh.xds.reads import Caller
        from discovery.features.mesh.xds.server import XdsServer

        await XdsServer(
            caller=Caller(self._mode.delegate, self._leaves, self._options.datacenter, self._options.node_name),
            local=self._local,
            identities=self._mode.identities,
            access=self._access,
            dns_domain=self._options.domain.strip("."),
            queries=self._queries,
        ).serve(stream)
