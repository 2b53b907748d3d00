"""The protection of the machine from the container runtimes of the tests."""

import subprocess
from pathlib import Path

import pytest

from .enclosure import require, run_enclosure

pytestmark = pytest.mark.long


def test_enclosure_cannot_change_the_machine_and_leaves_nothing(tmp_path: Path) -> None:
    require()
    paths = ["/etc", "/usr", "/sys/fs/cgroup", "/sys/module", "/proc/sys/vm/overcommit_memory", "/proc/sys/kernel/panic"]
    paths += map(str, Path("/sys/fs/cgroup").glob("*/cgroup.procs"))
    with run_enclosure(tmp_path) as enclosure:
        script = 'for path; do if [ -w "$path" ]; then echo "$path"; fi; done'
        assert enclosure.run("sh", "-c", script, "sh", tmp_path, *paths).split() == [str(tmp_path)]
        enclosure.run("mount", "-t", "tmpfs", "tmpfs", tmp_path)
        assert not tmp_path.is_mount()
        process = subprocess.Popen([*enclosure.prefix(), "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        assert process.stdout is not None
        process.stdout.readline()
    assert process.communicate(timeout=60) == (b"", None)
