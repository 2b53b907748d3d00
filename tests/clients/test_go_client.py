"""The tests of the official Go client, unchanged, against our agent. `go_client/go.mod` selects their version."""

from collections import Counter
from pathlib import Path

import pytest

from .go_suite import GoSuite, has_suitable_go

NO_CERTIFICATES = "reads certificates from a folder that the Go module does not contain"
NO_PEERING = "cluster peering is not implemented"
EXPECTED_FAILURES = {
    "github.com/hashicorp/consul/api": {
        "TestAPI_ClientTLSOptions": NO_CERTIFICATES,
        "TestAPI_SetupTLSConfig": NO_CERTIFICATES,
        "TestAPI_Peering_Read_ErrorHandling": NO_CERTIFICATES,
        "TestAPI_Peering_ACLDeny": NO_PEERING,
        "TestAPI_Peering_GenerateToken_ExternalAddresses": NO_PEERING,
        "TestAPI_Peering_GenerateToken_Read_Establish_Delete": NO_PEERING,
        "TestAPI_Peering_List": NO_PEERING,
        "TestAPI_RawV2ExportedServices": NO_PEERING,
        "TestAPI_Internal_AssignServiceVirtualIP": "virtual IPs, which only transparent proxies use, are not implemented",
        "TestAPI_ConnectCAConfig_get_set": "needs `test_state`, a setting that exists only for Consul's own tests",
    },
    "github.com/hashicorp/consul/api/watch": {},
    "goclient": {},
}
"""Reason of each expected failure, by package and test. `goclient` has our own tests."""


# These are the tests of Consul's own Go client, so only a Go compiler can run them. `scripts/test` must pass with Python alone.
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not has_suitable_go(), reason="go is not in PATH, or older than tests/clients/go_client/go.mod requires")
@pytest.mark.parametrize("package", EXPECTED_FAILURES)
def test_go_tests_pass_except_the_listed_ones(package: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with capsys.disabled():
        results = GoSuite(package, tmp_path).run_all()
        print(package, dict(Counter(result.verdict for result in results.values())))
    failed = {name for name, result in results.items() if result.verdict != "PASS"}
    expected = set(EXPECTED_FAILURES[package])
    assert results
    assert not failed - expected, "\n".join(results[name].output for name in sorted(failed - expected))
    assert not expected - failed, "these tests pass now: remove them from EXPECTED_FAILURES"
