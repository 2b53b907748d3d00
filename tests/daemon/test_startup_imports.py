"""Modules that are imported in one pass cannot be told from those of import statements."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.daemon.startup_imports import import_all

SOURCES = {
    "__init__": "executed = []",
    "base": "from . import executed\nexecuted.append(__name__)",
    "user": "from . import base, executed\nexecuted.append(__name__)",
    "broken": "raise LookupError('broken')",
}


def forget_package() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "sample"]:
        del sys.modules[name]


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    (tmp_path / "sample").mkdir()
    for name, source in SOURCES.items():
        (tmp_path / "sample" / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield str(tmp_path)
    forget_package()


@pytest.mark.parametrize(
    "names", [["sample.base", "sample.user"], ["sample.user", "sample.base"], ["sample.removed", "sample.user"]]
)
def test_each_module_is_executed_once_whatever_the_list(directory: str, names: list[str]) -> None:
    import_all(names, directory)
    import_all(names, directory)
    package = sys.modules["sample"]
    assert package.executed == ["sample.base", "sample.user"]
    assert package.user is sys.modules["sample.user"]
    assert package.user.base is package.base is sys.modules["sample.base"]


def test_module_has_the_attributes_of_an_ordinary_import(directory: str) -> None:
    expected = dict(vars(importlib.import_module("sample.base")))
    forget_package()
    import_all(["sample.base"], directory)
    assert vars(sys.modules["sample.base"]) == expected


def test_module_that_fails_is_not_kept(directory: str) -> None:
    with pytest.raises(LookupError, match="broken"):
        import_all(["sample.broken"], directory)
    assert "sample.broken" not in sys.modules
    assert not hasattr(sys.modules["sample"], "broken")
