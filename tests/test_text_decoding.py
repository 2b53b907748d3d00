"""Only `discovery.syntax.user_files` turns a user's file into text, so that all files accept the same variations."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.framework.paths import ROOT

_READ = re.compile(r"\b(read_bytes\(\)|read_file\(|read_value\(|stdin\.buffer\.read\()")
_DECODERS = ("json.loads", "json.load", "msgspec.json.decode", "yaml.safe_load", "yaml.load", "yaml.load_all", "str")
ALLOWED = {
    "The places that decode a user's file": ("discovery/syntax/user_files.py", "discovery_client/connection.py"),
    "Files of the operating system or the platform": (
        "discovery/config/address_templates/interfaces.py",
        "discovery/daemon/children/child.py",
        "discovery/daemon/identity.py",
        "discovery/features/mesh/leader/vault.py",
        "discovery/local/states.py",
        "discovery/tasks/resolver.py",
        "discovery/telemetry/process_memory.py",
    ),
    "Files that this program has written": (
        "discovery/cli/commands/services_zombies.py",
        "discovery/daemon/route_address.py",
        "discovery/features/backups/directory.py",
        "discovery/features/diagnostics/doctor/target.py",
        "discovery/features/etcd/forced_cluster.py",
        "discovery/features/migration/takeover/new_server.py",
        "discovery/features/migration/takeover/server_process.py",
        "discovery/features/ui/serving.py",
        "discovery/local/persist.py",
        "discovery/membership/snapshot_file.py",
        "discovery/replication/quorum_recovery.py",
        "discovery/storage/files.py",
    ),
    "Files of `init`, which shows any edit as a difference": (
        "discovery/cli/init/cluster_files.py",
        "discovery/cli/init/command.py",
    ),
    "PEM, whose comments may have any encoding": ("discovery/features/login/commands.py",),
}


def list_decodings(source: str) -> Iterator[int]:
    """Yield the lines that read a file as text, or that decode the bytes which the same function has read."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr="read_text") | ast.Constant("utf-8-sig" | "\ufeff"):
                yield node.lineno
            case ast.Attribute(ast.Attribute(attr="stdin"), "read"):
                yield node.lineno
            case ast.Call(ast.Name("open") | ast.Attribute(attr="open")) if _opens_text(node):
                yield node.lineno
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                yield from _list_decoded_reads(node)


def _opens_text(call: ast.Call) -> bool:
    is_builtin = isinstance(call.func, ast.Name)
    modes = [ast.unparse(mode).strip("'") for mode in call.args[is_builtin:][:1]]
    modes += [ast.unparse(keyword.value).strip("'") for keyword in call.keywords if keyword.arg == "mode"]
    if modes:
        return modes[0] in ("r", "rt", "r+")
    # Connections have a method `open` too.
    return is_builtin or bool(re.search(r"(?i)path|file", ast.unparse(call.func)))


def _list_decoded_reads(function: ast.AST) -> Iterator[int]:
    nodes = list(ast.walk(function))
    assignments = [node for node in nodes if isinstance(node, ast.Assign) and _is_read(node.value)]
    names = {ast.unparse(target) for node in assignments for target in node.targets}
    for node in nodes:
        match node:
            case ast.Call(decoder, [data, *_]) if ast.unparse(decoder) in _DECODERS:
                pass
            case ast.Call(ast.Attribute(data, "decode")):
                pass
            case _:
                continue
        if _is_read(data) or ast.unparse(data) in names:
            yield node.lineno


def _is_read(node: ast.expr) -> bool:
    """Return whether `node` is the bytes of a file, or the result of their methods."""
    match node:
        case ast.IfExp():
            return _is_read(node.body) or _is_read(node.orelse)
        case ast.Call(function):
            return bool(_READ.search(f"{ast.unparse(function)}({'...' if node.args else ''})"))
    return False


def test_users_files_become_text_in_one_place() -> None:
    allowed = {ROOT / "src" / path for paths in ALLOWED.values() for path in paths}
    sources = {path: path.read_text() for path in sorted(ROOT.glob("src/**/*.py")) if path not in allowed}
    assert sources
    candidates = {
        path: text for path, text in sources.items() if re.search(r"read_(text|bytes|file|value)|open\(|stdin|sig\"|feff", text)
    }
    found = [f"{path}:{line}" for path, text in candidates.items() for line in list_decodings(text)]
    assert found == [], "use decode_text or decode_json, or add the module to ALLOWED if users don't write the file"


@pytest.mark.parametrize(
    "statement",
    [
        "path.read_text()",
        "run(path.read_text)",
        "open(path)",
        "path.open(encoding='utf-8')",
        "sys.stdin.read()",
        "path.read_bytes().decode()",
        "data = read_file(path, 'Error') if path else b''; data.decode(errors='replace')",
        "json.loads(read_value(argument))",
        "text.removeprefix('\\ufeff')",
    ],
)
def test_rule_reports_own_decoding(statement: str) -> None:
    assert list(list_decodings(f"def f():\n    {statement}")) == [2]


@pytest.mark.parametrize(
    "statement", ["decode_text(name, path.read_bytes())", "path.open('rb')", "open(path, 'a')", "view.open()", "body.decode()"]
)
def test_rule_allows_bytes_and_other_decoding(statement: str) -> None:
    assert not list(list_decodings(f"def f():\n    {statement}"))
