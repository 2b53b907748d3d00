"""The skips that CI accepts. Any other one means that a program is missing, and that its tests prove nothing."""

from typing import Final

import pytest

LISTED: Final = {
    "tests/unit/config/sources/test_read.py": "root may read everything",
    "tests/unit/http/test_common.py": "only root may give files away",
    "tests/compatibility/consul_clients/test_consul_k8s.py": "set CONSUL_K8S_",
    "tests/release/docs/test_peering.py": "set CONSUL_PEERING_PROGRAM",
    "tests/features/apply/test_apply.py": "This Consul has no entry of the kind mesh",
    "tests/features/etcd/faults/test_nemesis.py": "part of the long run",
    "tests/features/mesh/xds/test_real_dataplane.py": "set CONSUL_DATAPLANE_PROGRAM",
    "tests/features/peering/test_real_consul.py": "set CONSUL_PEERING_PROGRAM",
    "tests/release/packaging/helm/test_consul_chart.py": "set CONSUL_K8S_CHART",
}
"""Part of the accepted reason, by test file."""


class SkipCheck:
    """Plugin that fails the run after a skip that is not in `LISTED`."""

    def __init__(self) -> None:
        self._unlisted: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and not hasattr(report, "wasxfail"):
            assert isinstance(report.longrepr, tuple | list)
            reason, accepted = report.longrepr[2], LISTED.get(report.nodeid.partition("::")[0])
            if accepted is None or accepted not in reason:
                self._unlisted.append(f"{report.nodeid}: {reason}")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.pytest_runtest_logreport(report)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for line in self._unlisted:
            terminalreporter.write_line(
                f"UNLISTED SKIP {line}; install what it needs, or list it in tests/framework/plugins/skips.py"
            )
