"""The temporary directory of `scripts/demo`."""

import runpy
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from tests.framework.paths import ROOT


@pytest.mark.parametrize("error", [None, KeyboardInterrupt, SystemExit])
def test_demo_keeps_its_logs_only_after_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error) -> None:
    def steps(directory: Path, _stack: ExitStack) -> None:
        (directory / "agent.log").touch()
        if error:
            raise error

    fails = error is SystemExit
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(SystemExit) if fails else nullcontext():
        runpy.run_path(str(ROOT / "scripts/support/demo.py"))["run"](steps)
    assert any(tmp_path.glob("*/agent.log")) is fails
