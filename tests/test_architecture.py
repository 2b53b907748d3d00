"""Import rules of docs/architecture.md: allowed dependencies between packages, and no I/O in pure packages."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

SOURCE = Path(__file__).parent.parent / "src" / "discovery"

PACKAGES: dict[str, set[str]] = {
    "model": set(),
    "telemetry": set(),
    "raft": {"model"},
    "gossip": {"model"},
    "state": {"acl", "etcd_store", "model"},
    "etcd_store": {"model"},
    "etcd": {"etcd_store", "grpc", "http", "lazy_imports", "listeners", "model", "tasks", "telemetry"},
    "wire": {"model"},
    "acl": {"model"},
    "filters": {"model", "tasks"},
    "connect": {"model"},
    "config_entries": {"model"},
    "consul_snapshot": {"acl", "config_entries", "connect", "model", "state", "wire"},
    "config": {"connect", "model"},
    "cloud": {"model", "telemetry"},
    "storage": {"raft", "model"},
    "membership": {"gossip", "model", "storage", "telemetry", "tasks"},
    "transport": {"wire", "model", "telemetry", "tasks", "tls_handshake"},
    "server": {
        "acl", "connect", "filters", "lazy_imports", "raft", "state", "storage", "transport", "wire", "model", "telemetry",
        "tasks", "config_entries", "consul_snapshot", "etcd_store",
    },
    "local": {"acl", "lazy_imports", "model", "storage", "telemetry", "tasks"},
    "http": {
        "acl", "config_entries", "connect", "filters", "lazy_imports", "listeners", "model", "profiling", "telemetry", "tasks",
    },
    "backups": {"config", "local", "model", "state", "storage", "telemetry", "wire"},
    "envoy_config": {"connect", "model"},
    "xds": {"acl", "envoy_config", "filters", "grpc", "local", "model", "tasks", "telemetry"},
    "profiling": {"model", "tasks"},
    "watches": {"config", "lazy_imports", "local", "model", "telemetry", "tasks"},
    "external_checks": {"acl", "config", "local", "model", "telemetry", "tasks"},
    "grpc": {"lazy_imports", "listeners", "model", "telemetry", "tasks"},
    "listeners": {"model", "tasks", "telemetry", "tls_handshake"},
    "dns": {"acl", "model", "telemetry", "tasks"},
    "daemon": {
        "acl", "cloud", "config", "connect", "dns", "gossip", "grpc", "http", "listeners", "local", "membership", "model", "raft",
        "server", "state", "storage", "tasks", "telemetry", "transport", "watches", "wire", "lazy_imports", "config_entries",
        "external_checks", "etcd", "etcd_store",
        "backups", "tls_handshake", "xds",
    },
    "cli": {
        "acl", "config", "connect", "consul_snapshot", "daemon", "gossip", "local", "membership", "model", "server", "state",
        "storage", "tasks", "telemetry", "tls_handshake", "wire", "envoy_config",
    },
    "lazy_imports": set(),
    "tasks": set(),
    "testing": set(),
    "tls_handshake": set(),
    "__main__": {"cli"},
}  # fmt: skip
"""Packages and the packages that each of them may import."""

LAYERS: dict[str, tuple[str, ...]] = {
    "http": (
        "server",
        "ui",
        "ui_modules",
        "audit",
        "browser_requests",
        "routes",
        "connection",
        "fastpath",
        "endpoints",
        "openapi",
        "request",
        "response",
        "request_log",
        "request_metrics",
        "options",
    ),
    "server": (
        "server",
        "snapshot_archive",
        "archive_receiver",
        "etcd",
        "options",
        "request_limits",
        "authority_metrics",
        "ui_endpoints",
        "ui_reads",
        "endpoints",
        "auth_methods",
        "leader",
        "access",
        "replication",
        "timestamps",
    ),
}
"""Modules and folders inside a package. Each may import only those to its right."""

PURE = (
    "model", "raft", "gossip", "state", "wire", "acl", "connect", "config_entries", "consul_snapshot", "envoy_config",
    "etcd_store",
)  # fmt: skip
IMPURE_MODULES = {
    "aiohttp", "asyncio", "concurrent", "multiprocessing", "os", "pathlib", "select", "selectors", "shutil", "signal", "socket",
    "sqlite3", "ssl", "subprocess", "tempfile", "threading", "time", "uuid", "secrets", "uvloop",
}  # fmt: skip


def modules() -> list[Path]:
    return sorted(SOURCE.rglob("*.py"))


def package_of(path: Path) -> str:
    relative = path.relative_to(SOURCE)
    return relative.parts[0] if len(relative.parts) > 1 else relative.stem


def imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line and the absolute name of every imported module."""
    package = ("discovery", *path.relative_to(SOURCE).parts[:-1])
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            name = ".".join([*base, *([node.module] if node.module else [])])
            yield node.lineno, name
            if name in ("discovery", ""):
                yield from ((node.lineno, f"discovery.{alias.name}") for alias in node.names)


@pytest.mark.parametrize("path", modules(), ids=lambda path: str(path.relative_to(SOURCE)))
def test_package_imports_only_allowed_packages(path: Path) -> None:
    package = package_of(path)
    if package == "__init__":
        return
    allowed = PACKAGES[package] | {package, "__version__"}
    for line, name in imports(path):
        parts = name.split(".")
        if parts[0] == "discovery" and len(parts) > 1:
            assert parts[1] in allowed, f"{path}:{line}: {package} may not import {name}"


@pytest.mark.parametrize("package", LAYERS)
def test_layers_inside_package_import_in_one_direction(package: str) -> None:
    layers = LAYERS[package]
    for path in sorted((SOURCE / package).rglob("*.py")):
        layer = path.relative_to(SOURCE / package).parts[0].removesuffix(".py")
        if layer == "__init__":
            continue
        for line, name in imports(path):
            parts = name.split(".")
            if parts[:2] == ["discovery", package] and len(parts) > 2:
                assert layers.index(parts[2]) >= layers.index(layer), f"{path}:{line}: {layer} may not import {name}"


@pytest.mark.parametrize(
    "path", [path for path in modules() if package_of(path) in PURE], ids=lambda path: str(path.relative_to(SOURCE))
)
def test_pure_package_does_no_io(path: Path) -> None:
    for line, name in imports(path):
        assert name.split(".")[0] not in IMPURE_MODULES, f"{path}:{line}: a pure package imports {name}"


@pytest.mark.parametrize(
    "path", [path for path in modules() if package_of(path) in PURE], ids=lambda path: str(path.relative_to(SOURCE))
)
def test_pure_package_uses_no_global_randomness(path: Path) -> None:
    """Check that `random.Random` is the only name used from the module `random`: generators are passed in."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random":
            assert node.attr == "Random", f"{path}:{node.lineno}: random.{node.attr}"


def test_packages_have_no_import_cycle() -> None:
    remaining = dict(PACKAGES)
    while remaining:
        independent = [package for package, needs in remaining.items() if not needs & remaining.keys()]
        assert independent, f"packages import each other in a circle: {sorted(remaining)}"
        for package in independent:
            del remaining[package]
