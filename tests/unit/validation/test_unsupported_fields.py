"""The table of fields that are not implemented. `tests/features/mesh/fields/` tests its rows."""

import msgspec

from discovery.model.mesh.service_kinds import CONNECT_PROXY, GATEWAYS
from discovery.model.records import NodeService
from discovery.validation.unsupported_fields import GAPS, SERVICE, SIDECAR, find_definition_gaps


def test_service_without_proxy_settings_has_no_gaps() -> None:
    """`find_service_gaps` relies on this, and does not search such a service."""
    assert {gap.path.partition(".")[0] for gap in GAPS if set(gap.owners) & {SERVICE, SIDECAR}} == {"Proxy"}
    for kind in ("", CONNECT_PROXY, *GATEWAYS):
        assert list(find_definition_gaps(msgspec.to_builtins(NodeService(kind=kind), enc_hook=str))) == []
