"""CPU quotas for processes, through cgroups of version 1 or 2. Needs root."""

import os
import re
from pathlib import Path

_ROOT = Path("/sys/fs/cgroup")
_PERIOD_US = 20_000
"""A short period makes a process slow instead of stopping it for long."""
_MIN_QUOTA_US = 1000


class CpuQuota:
    """Cgroup of its own for one process. It is created by the first `limit`."""

    def __init__(self, name: str) -> None:
        self._is_version_1 = (_ROOT / "cpu").is_dir()
        parent = _ROOT
        if self._is_version_1:
            parent /= "cpu" + re.findall(r"\bcpu\b[^:]*:(.*)", Path("/proc/self/cgroup").read_text())[0]
        self._directory = parent / f"discovery-bench-{os.getpid()}-{name}"

    def limit(self, pid: int, cores: float) -> None:
        self._directory.mkdir(exist_ok=True)
        quota_us = max(_MIN_QUOTA_US, round(_PERIOD_US * cores))
        self._write(quota_us, round(quota_us / cores))
        (self._directory / "cgroup.procs").write_text(str(pid))

    def lift(self) -> None:
        if self._directory.exists():
            self._write(None, _PERIOD_US)

    def remove(self) -> None:
        """Delete the cgroup. Its process must have exited."""
        if self._directory.exists():
            self._directory.rmdir()

    def _write(self, quota_us: int | None, period_us: int) -> None:
        if self._is_version_1:
            (self._directory / "cpu.cfs_period_us").write_text(str(period_us))
            (self._directory / "cpu.cfs_quota_us").write_text(str(quota_us or -1))
        else:
            (self._directory / "cpu.max").write_text(f"{quota_us or 'max'} {period_us}")
