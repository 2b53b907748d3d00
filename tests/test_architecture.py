"""Rules of docs/contributing/architecture.md that import-linter cannot express. pyproject.toml declares the layers."""

import ast
import io
import re
import tokenize
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from graphlib import TopologicalSorter

import pytest

from discovery.features import FEATURES
from discovery.local.checks.factory import _LIBRARY_MODULES
from tests.framework.paths import SOURCE

PURE = (
    "acl", "base", "gossip", "model", "raft", "state", "syntax", "validation", "wire",
    "local.diff", "local.entries", "local.order", "features.apply.plan",
    "features.mesh.ca", "features.mesh.entries", "features.mesh.envoy", "features.migration.snapshot", "features.ranges.logic",
    "features.mesh.proxy_values", "features.mesh.chains", "features.mesh.entry_sizes", "features.mesh.gateway_rules",
    *(f"features.{feature.name}.{part}" for feature in FEATURES for part in ("schema", "state")),
)  # fmt: skip
IMPURE_MODULES = {
    "aiohttp", "asyncio", "concurrent", "multiprocessing", "os", "pathlib", "select", "selectors", "shutil", "signal", "socket",
    "sqlite3", "ssl", "subprocess", "tempfile", "threading", "time", "uuid", "secrets", "uvloop",
}  # fmt: skip

SYSTEM_SOURCES = re.compile(
    r"time\.(monotonic|perf_counter|process_time|thread_time|time|clock_gettime)(_ns)?|time\.(sleep|gmtime\(\)|localtime\(\))"
    r"|datetime\.date(time)?\.(now|utcnow|today)|random\.([a-z_]+|SystemRandom|Random\(\))|secrets\.\w+|os\.(urandom|getrandom)"
    r"|uuid\.uuid[14]|threading\.(Thread|Timer)|concurrent\.futures\.\w+Executor"
)
"""What `tasks/runtime.py` or the event loop provide instead, so that a simulation can replace it."""
OTHER_PROCESSES = (
    "cli", "testing", "features.diagnostics", "features.history.commands", "features.mesh.proxy",
    "features.migration.from_consul", "features.migration.from_etcd", "features.migration.takeover", "features.ranges.commands",
    "features.login.browser_login", "features.sql", "features.status.commands", "api_client",
)  # fmt: skip
"""Commands, libraries and the SQL process, which do not run in the agent; and the profiler, whose subject is the real process."""
SYSTEM_USES = {
    # These pools get their work through `loop.run_in_executor`, so the loop decides whether they are used.
    "tasks.threads": {"threading.Thread"},
    # A simulation disables these threads with `Runtime.has_log_threads`.
    "telemetry.log_writer": {"threading.Thread"},
    # The message to systemd needs the clock of the machine.
    "daemon.agent": {"time.monotonic_ns"},
    # The agent waits for its address before the event loop starts.
    "daemon.route_address": {"time.sleep"},
    # These threads and the name of a temporary file do not change what the agent reads.
    "storage.checkpoints": {"threading.Thread"},
    "storage.files": {"os.urandom", "threading.Thread", "time.sleep"},
}

MODULES = {
    ".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted(SOURCE.rglob("*.py"))
    if path != SOURCE / "__init__.py"
}
"""Files by their module names, without `discovery.`."""
CORE = [name for name in MODULES if not name.startswith("features")]
Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def parse(module: str) -> ast.Module:
    return ast.parse(MODULES[module].read_text())


@cache
def list_nodes(tree: ast.AST) -> list[ast.AST]:
    """Return all nodes of a tree. Many tests need those of the whole source, and each walk through it takes seconds."""
    return list(ast.walk(tree))


def is_below(module: str, packages: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def list_imports(module: str, tree: ast.AST | None = None) -> Iterator[str]:
    """Yield the absolute name of every module that `module`, or a part of it, imports. This includes imports for types."""
    package = ("discovery", *MODULES[module].relative_to(SOURCE).parts[:-1])
    for node in list_nodes(tree or parse(module)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            source = ".".join([*base, *filter(None, [node.module])])
            names = (f"{source}.{alias.name}" for alias in node.names)
            yield from (name if name.removeprefix("discovery.") in MODULES else source for name in names)


def list_own_imports(module: str, tree: ast.AST | None = None) -> set[str]:
    return {name.removeprefix("discovery.") for name in list_imports(module, tree) if name.startswith("discovery.")}


def require_no_cycle(imports: Mapping[str, set[str]]) -> None:
    TopologicalSorter(imports).prepare()


def test_core_names_no_module_of_a_feature() -> None:
    assert [module for module in CORE if "discovery.features" in MODULES[module].read_text()] == ["__main__"]


@pytest.mark.parametrize("package", ["replication", "server", "state", "telemetry", "transport"])
def test_only_comments_of_the_lower_layers_mention_etcd(package: str) -> None:
    assert [
        f"{module}:{token.start[0]}"
        for module in CORE
        if is_below(module, [package])
        for token in tokenize.generate_tokens(io.StringIO(MODULES[module].read_text()).readline)
        if "etcd" in token.string.lower() and not token.string.startswith(("#", '"""'))
    ] == []


def test_core_reads_no_option_of_etcd() -> None:
    """The feature passes on what the core needs in `Options.derived`."""
    nodes = ((module, node) for module in CORE for node in list_nodes(parse(module)))
    assert [f"{module}:{node.lineno}" for module, node in nodes if isinstance(node, ast.Attribute) and node.attr == "etcd"] == []


def test_every_directory_of_features_is_declared() -> None:
    assert {name.split(".")[1] for name in MODULES if name.startswith("features.")} == {feature.name for feature in FEATURES}


@pytest.mark.parametrize("name", [feature.name for feature in FEATURES])
def test_feature_imports_only_the_core_and_the_features_that_it_requires(name: str) -> None:
    feature = next(feature for feature in FEATURES if feature.name == name)
    allowed = {module.partition(".")[0] for module in CORE} | {f"features.{other}" for other in (name, *feature.requires)}
    modules = [module for module in MODULES if is_below(module, [f"features.{name}"])]
    assert [(module, other) for module in modules for other in list_own_imports(module) if not is_below(other, allowed)] == []


def test_features_require_each_other_without_a_cycle() -> None:
    require_no_cycle({feature.name: set(feature.requires) for feature in FEATURES})


def test_files_import_each_other_without_a_cycle() -> None:
    imports = {module: list_own_imports(module) for module in MODULES}
    # The RPC client loads the gRPC client on first use, and that module raises the RPC client's errors.
    imports["transport.rpc.client"].remove("transport.grpc.client")
    require_no_cycle(imports)


PRELOADED_IMPORTS = {
    # Only a server needs these, and `run_agent` imports them for it before the event loop starts.
    "daemon.agent": {"daemon.server_mode"},
    "daemon.identity": {"storage.corrupt_log", "storage.log"},
    "daemon.run": {"daemon.server_mode"},
    "features.mesh.xds.sources": {"replication.condition", "state.catalog.writes"},
    "features.pods.agent": {"server.leader.reconcile_members"},
    # A new server needs these once, before it opens its log or any listener.
    "features.mesh.agent": {"features.mesh.leader.bootstrap_trial", "features.mesh.validation"},
    # The validation of the configuration has imported it.
    "features.mesh.rpc": {"features.mesh.validation"},
    # Handlers call `load_parser` before they parse a filter on the event loop.
    "syntax.filters.syntax": {"syntax.filters.parser"},
    # `_LateProbe` loads the module from this table before it creates the probe.
    "local.checks.factory": {name.removeprefix("discovery.") for name in _LIBRARY_MODULES.values()},
}


def list_blocking_imports(module: str, tree: ast.AST) -> Iterator[str]:
    """Yield our modules that a function imports, unless `load_module` has loaded them directly before the imports.

    A `lazy import` counts too, because it runs wherever its name is first used.
    """
    for node in list_nodes(tree):
        if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy:
            yield from list_own_imports(module, node)
    functions = [node for node in list_nodes(tree) if isinstance(node, Function) and list_own_imports(module, node)]
    nodes = (node for function in functions for node in list_nodes(function))
    for block in (value for node in nodes for _, value in ast.iter_fields(node) if isinstance(value, list)):
        loaded: set[str] = set()
        for statement in block:
            match statement:
                case ast.Import() | ast.ImportFrom():
                    yield from list_own_imports(module, statement) - loaded
                case ast.Expr(ast.Await(ast.Call(ast.Name("load_module"), [ast.Constant(str(name))]))):
                    name = name.removeprefix("discovery.")
                    imports = [each for each in parse(name).body if isinstance(each, ast.ImportFrom)]
                    loaded = {name}.union(*(list_own_imports(name, each) for each in imports))
                case _:
                    loaded = set()


def test_lazy_imports_do_not_block_the_event_loop() -> None:
    commands = ["__main__", *OTHER_PROCESSES, *(f"features.{feature.name}.commands" for feature in FEATURES)]
    found = {module: set(list_blocking_imports(module, parse(module))) for module in MODULES if not is_below(module, commands)}
    assert {module: names for module, names in found.items() if names} == PRELOADED_IMPORTS


@pytest.mark.parametrize(
    "before",
    [
        "pass",
        "load_module('discovery.syntax.hcl')",
        "await load_module('discovery.base.errors')",
        "if x: await load_module('discovery.syntax.hcl')",
    ],
)
def test_import_without_a_matching_load_is_found(before: str) -> None:
    tree = ast.parse(f"async def f():\n {before}\n from discovery.syntax import hcl")
    assert list(list_blocking_imports("daemon.run", tree)) == ["syntax.hcl"]


def test_lazy_import_of_our_own_module_is_found() -> None:
    assert list(list_blocking_imports("daemon.run", ast.parse("lazy from discovery.syntax import hcl"))) == ["syntax.hcl"]


LOADERS_OF_PARTS = {
    "cli.action", "cli.commands.snapshot", "client.features", "config.features", "daemon.features", "http.router",
    "features.ranges.process.group", "features.ranges.process.host", "server.external_files", "server.features",
    "replication.log_conversion", "server.leader.restores", "state.features", "tasks.imports",
}  # fmt: skip


def has_import_by_string(module: str) -> bool:
    nodes = list_nodes(parse(module))
    discarded = {node.value.value for node in nodes if isinstance(node, ast.Expr) and isinstance(node.value, ast.Await)}
    called = (node.func for node in nodes if isinstance(node, ast.Call) and node not in discarded)
    return any(getattr(each, "id", getattr(each, "attr", "")) in ("load_module", "import_module") for each in called)


def test_only_feature_parts_and_commands_are_imported_by_string() -> None:
    """Use an import statement for any other module, because mypy cannot check the result of `load_module` or `import_module`."""
    assert set(filter(has_import_by_string, MODULES)) == LOADERS_OF_PARTS


def test_pure_modules_do_no_io() -> None:
    assert [
        (module, name)
        for module in MODULES
        if is_below(module, PURE)
        for name in list_imports(module)
        if name.partition(".")[0] in IMPURE_MODULES
        or (name.startswith("discovery.") and not is_below(name.removeprefix("discovery."), PURE))
    ] == []


def test_pure_modules_use_no_global_randomness() -> None:
    """Check that `random.Random` is the only name used from the module `random`: generators are passed in."""
    assert [
        f"{module}:{node.lineno}"
        for module in MODULES
        if is_below(module, PURE)
        for node in list_nodes(parse(module))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "random" and node.attr != "Random"
    ] == []


def list_system_uses(module: str) -> Iterator[str]:
    """Yield the names from `SYSTEM_SOURCES` that a module uses, however it has imported them."""
    nodes, origins = list_nodes(parse(module)), dict[str, str]()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{'.' * node.level}{node.module}." if isinstance(node, ast.ImportFrom) else ""
            origins |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}

    def find_origin(node: ast.AST) -> str:
        if isinstance(node, ast.Attribute):
            return f"{find_origin(node.value)}.{node.attr}"
        return origins.get(node.id, "") if isinstance(node, ast.Name) else ""

    for node in nodes:
        # Some names, such as `random.Random`, count only in a call without arguments.
        name = find_origin(node.func) + "()" if isinstance(node, ast.Call) and not node.args else find_origin(node)
        if SYSTEM_SOURCES.fullmatch(name):
            yield name


def test_agent_gets_clocks_randomness_and_threads_from_its_runtime() -> None:
    modules = [module for module in MODULES if not is_below(module, [*OTHER_PROCESSES, "tasks.runtime"])]
    assert {module: uses for module in modules if (uses := set(list_system_uses(module)))} == SYSTEM_USES


BLOCKING_CALLS = re.compile(
    r"socket\.(getaddrinfo|gethostby\w+|getfqdn|getservby\w+|create_connection)|subprocess\.\w+|os\.(system|fork|posix_spawnp?)"
    r"|(.*\.)?(getnameinfo|(create_)?subprocess_(exec|shell)|Popen)|getaddrinfo|gethostby\w+|getfqdn"
)
IMPLICIT_LOOKUPS = re.compile(r"(.*\.)?(create_connection|open_connection|create_datagram_endpoint)")
"""Calls that resolve a hostname in uvloop's two shared threads, unless they get a socket."""
LOOKUP_EXCEPTIONS = {
    "tasks.resolver": {"getaddrinfo"},
    "tasks.processes": {"Popen"},
    # Port names have their own thread pool.
    "local.checks.open_connection": {"getservbyname", "create_connection"},
    # The configuration is loaded before the event loop starts, and in a thread on a reload.
    "config.tolerance": {"getaddrinfo"},
    "daemon.route_address": {"getaddrinfo"},
    "features.etcd.settings.peers": {"getaddrinfo"},
    # All remaining calls get IP addresses.
    "dns.recursor": {"open_connection"},
    "membership.sockets": {"create_connection"},
}


def list_lookups_and_process_starts(module: str) -> Iterator[str]:
    for node in list_nodes(parse(module)):
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func)
            keywords = {keyword.arg for keyword in node.keywords}
            is_implicit = IMPLICIT_LOOKUPS.fullmatch(name) and "sock" not in keywords
            is_plain_loop = name == "uvloop.new_event_loop" or (name == "uvloop.run" and "loop_factory" not in keywords)
            if BLOCKING_CALLS.fullmatch(name) or is_implicit or is_plain_loop:
                yield name.rpartition(".")[2]


def test_agent_resolves_names_and_starts_processes_in_one_place() -> None:
    """Use `resolve_host` or the `getaddrinfo` of our `EventLoop`, and `create_process`."""
    modules = [module for module in MODULES if not is_below(module, [*OTHER_PROCESSES, "features.mesh.commands"])]
    assert {module: calls for module in modules if (calls := set(list_lookups_and_process_starts(module)))} == LOOKUP_EXCEPTIONS


def list_public_functions(owner: ast.Module | ast.ClassDef) -> Iterator[tuple[Function, str]]:
    """Yield public functions and methods with their docstrings. That of a method includes that of its class."""
    shared = (ast.get_docstring(owner) or "") if isinstance(owner, ast.ClassDef) else ""
    for node in owner.body:
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            yield from list_public_functions(node)
        elif isinstance(node, Function) and not node.name.startswith("_"):
            yield node, shared + (ast.get_docstring(node) or "")


def test_public_functions_of_the_core_say_what_they_raise() -> None:
    """HTTP handlers are left out: their errors are responses, which `documented` describes."""
    assert [
        f"{module}:{function.lineno} {function.name}"
        for module in CORE
        for function, docstring in list_public_functions(parse(module))
        if "aise" not in docstring
        and not any(ast.unparse(decorator).startswith("documented(") for decorator in function.decorator_list)
        and any(isinstance(node, ast.Raise) and node.exc is not None for node in ast.walk(function))
    ] == []


def test_no_field_hides_a_type_from_the_annotations_of_its_class() -> None:
    """Annotations are evaluated when they are read, so such a name means the field (PEP 649)."""
    hidden = []
    for module in MODULES:
        for node in list_nodes(parse(module)):
            if isinstance(node, ast.ClassDef):
                fields = [each for each in node.body if isinstance(each, ast.AnnAssign)]
                members = {ast.unparse(field.target) for field in fields}
                members |= {each.name for each in node.body if isinstance(each, Function)}
                used = {each.id for field in fields for each in ast.walk(field.annotation) if isinstance(each, ast.Name)}
                hidden += [f"{module}.{node.name}.{name}" for name in members & used]
    assert hidden == []


ERROR_TEXT = re.compile(
    r"(str|repr|describe_error)\([\w.]*(error|failure|refusal|outcome|cause)\)|[\w.]*(error|failure|refusal|outcome|cause)\.text"
    r"|[\w.]+\.(what|error)|\w*error_text|\w+\['(What|Error)'\]"
)
"""Expressions that are the text of an error."""
SEARCHES = {"startswith", "endswith", "find", "index", "count", "search", "match", "fullmatch", "findall"}
READERS_OF_FOREIGN_ERRORS = {
    # Errors of the operating system, of OpenSSL, of libraries and of etcd.
    "features.cloud_join.aws",
    "features.cloud_join.kubernetes",
    "features.diagnostics.doctor.agent",
    "features.migration.from_etcd.client",
    "testing.launch",
}


def list_searches_of_error_texts(tree: ast.AST) -> Iterator[str]:
    """Yield the expressions that search the text of an error, or compare it with a constant."""
    for node in list_nodes(tree):
        searched: list[ast.expr] = []
        match node:
            case ast.Compare(ops=[ast.In() | ast.NotIn()]):
                searched = node.comparators
            case ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[ast.Constant(value=str(text))]) if text:
                searched = [node.left]
            case ast.Call(func=ast.Attribute(value=owner, attr=name)) if name in SEARCHES:
                searched = [owner, *node.args]
        if any(ERROR_TEXT.fullmatch(ast.unparse(each).removesuffix(".lower()")) for each in searched):
            yield ast.unparse(node)


def test_only_one_module_searches_texts_of_errors() -> None:
    found = {module: list(list_searches_of_error_texts(parse(module))) for module in MODULES}
    assert {module: searches for module, searches in found.items() if searches and module not in READERS_OF_FOREIGN_ERRORS} == {}
    assert [module for module in READERS_OF_FOREIGN_ERRORS if not found[module]] == []


@pytest.mark.parametrize(
    "source",
    [
        '"No cluster leader" in error.text',
        "any(text in str(query.error) for text in TEXTS)",
        "failure.text.endswith(TEXT)",
        "PATTERN.search(error.text)",
        'error.text == "ACL not found"',
        'error["What"].startswith("Permission denied")',
    ],
)
def test_search_in_text_of_error_is_found(source: str) -> None:
    assert list(list_searches_of_error_texts(ast.parse(source)))


TYPED_READERS = ("features.mesh.envoy", "features.mesh.xds")
"""Packages that read config entries only as records, so that mypy finds a misspelled field."""
CAPITALIZED_COLLECTIONS = {"match.http.methods"}
"""HTTP methods. The opaque `Config` maps need no exception: `get_setting` takes keys in lower case."""


def list_reads_by_capitalized_key(tree: ast.AST) -> Iterator[str]:
    for node in list_nodes(tree):
        match node:
            case ast.Subscript(value=owner, slice=key) | ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[owner]):
                pass
            case ast.Call(func=ast.Attribute(value=owner, attr="get" | "pop"), args=[key, *_]):
                pass
            case ast.Call(func=ast.Name(id=name), args=[owner, key, *_]) if name.startswith("get_"):
                pass
            case _:
                continue
        text = key.values[0] if isinstance(key, ast.JoinedStr) else key
        is_capitalized = isinstance(text, ast.Constant) and isinstance(text.value, str) and text.value[:1].isupper()
        if is_capitalized and ast.unparse(owner) not in CAPITALIZED_COLLECTIONS:
            yield ast.unparse(node)


def test_proxy_configuration_reads_no_entry_by_string_key() -> None:
    found = {name: list(list_reads_by_capitalized_key(parse(name))) for name in MODULES if is_below(name, TYPED_READERS)}
    assert found
    assert {name: reads for name, reads in found.items() if reads} == {}


@pytest.mark.parametrize("source", ['entry["Name"]', 'entry.get("TLS")', '"JWT" in entry', 'get_setting(entry, f"Path{kind}")'])
def test_read_by_capitalized_key_is_found(source: str) -> None:
    assert list(list_reads_by_capitalized_key(ast.parse(source)))


APPLY_AWARE = ("replication", "server.execution.dispatch", "http.fastpath")
"""Modules that check for a half-applied entry themselves. All others use `StoreReader`."""
STORE_READERS = [module for module in MODULES if not is_below(module, [*APPLY_AWARE, "state"])]
STORE_TYPE = re.compile(r"'?(\w+\.)*(StateStore|CatalogState)( \| None)?'?")
LIVE_STATE = re.compile(
    r"store(\.(kv|sessions|acl|origin|catalog|catalog_reads|catalog_state|coordinates|queries|config_entries|autopilot|feed|used_capabilities)"
    r"|\.(feature|reads_of)\([\w.]+\)"
    r"|\.(catalog\.(nodes|services|checks)|acl\.(tokens|policies|roles)|\w+\.table)"
    r"|\..*\.(rows|by_\w+)(\.(keys|values|items)\(\))?)?"
)
"""Expressions whose value changes when the store does: the store, its tables, and views of their rows."""
SINGLE_READ_CLASSES = {"server.access.catalog_writes": {"_Catalog"}, "features.mesh.rpc.topology": {"_TopologyReader"}}
"""Classes that may keep the store, because their objects do not outlive the read that creates them."""


def is_store_type(annotation: ast.expr | None) -> bool:
    return annotation is not None and STORE_TYPE.fullmatch(ast.unparse(annotation)) is not None


def list_store_parameters(function: Function) -> list[str]:
    parameters = [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]
    return [each.arg for each in parameters if is_store_type(each.annotation)]


def is_live_state(value: ast.expr, store_name: str) -> bool:
    if isinstance(value, ast.Tuple | ast.List):
        return any(is_live_state(each, store_name) for each in value.elts)
    owner, dot, path = ast.unparse(value).partition(".")
    return owner == store_name and LIVE_STATE.fullmatch(f"store{dot}{path}") is not None


def list_apply_checks(tree: ast.AST) -> Iterator[str]:
    for node in list_nodes(tree):
        if isinstance(node, ast.Attribute) and node.attr in ("finish_entry", "is_applying"):
            yield ast.unparse(node)


def list_coroutines_with_store(tree: ast.AST) -> Iterator[str]:
    return (node.name for node in list_nodes(tree) if isinstance(node, ast.AsyncFunctionDef) and list_store_parameters(node))


def is_keeping_store(member: ast.stmt) -> bool:
    """Return whether a member of a class is a field for the store, or a method that saves the store or a table."""
    if not isinstance(member, Function):
        return isinstance(member, ast.AnnAssign) and is_store_type(member.annotation)
    for name in list_store_parameters(member):
        for node in list_nodes(member):
            match node:
                case ast.Assign([ast.Attribute(), *_], value) | ast.AnnAssign(ast.Attribute(), _, ast.expr() as value):
                    if is_live_state(value, name):
                        return True
    return False


def list_classes_with_store(tree: ast.AST) -> Iterator[str]:
    return (node.name for node in list_nodes(tree) if isinstance(node, ast.ClassDef) and any(map(is_keeping_store, node.body)))


def returns_live_state(function: ast.expr, tree: ast.AST) -> bool:
    """Return whether a lambda, or a function or method that `tree` defines under this name, returns the store or a table."""
    if isinstance(function, ast.Lambda):
        return any(is_live_state(function.body, each.arg) for each in function.args.args[:1])
    name = ast.unparse(function).removeprefix("self.")
    definitions = (node for node in list_nodes(tree) if isinstance(node, ast.FunctionDef) and node.name == name)
    return any(
        is_live_state(node.value, store_name)
        for definition in definitions
        for store_name in list_store_parameters(definition)
        for node in list_nodes(definition)
        if isinstance(node, ast.Return) and node.value is not None
    )


def list_reads_of_live_state(tree: ast.AST) -> Iterator[str]:
    for node in list_nodes(tree):
        match node:
            case ast.Call(ast.Attribute(attr="read" | "try_read" | "poll" | "read_in_steps"), [function, *_]):
                if returns_live_state(function, tree):
                    yield ast.unparse(node)


def search_store_readers(search: Callable[[ast.AST], Iterator[str]]) -> dict[str, set[str]]:
    return {module: found for module in STORE_READERS if (found := set(search(parse(module))))}


def test_store_readers_do_not_check_for_half_applied_entries() -> None:
    assert search_store_readers(list_apply_checks) == {}


def test_no_coroutine_gets_the_store() -> None:
    assert search_store_readers(list_coroutines_with_store) == {}


def test_no_object_keeps_the_store_after_a_read() -> None:
    assert search_store_readers(list_classes_with_store) == SINGLE_READ_CLASSES


def test_no_read_returns_the_store_or_a_table() -> None:
    assert search_store_readers(list_reads_of_live_state) == {}


@pytest.mark.parametrize(
    ("search", "source"),
    [
        (list_apply_checks, "await replica.applier.finish_entry()"),
        (list_apply_checks, "if applier.is_applying: pass"),
        (list_coroutines_with_store, "async def f(store: StateStore): pass"),
        (list_coroutines_with_store, "async def f(*, state: 'StateStore | None'): pass"),
        (list_classes_with_store, "class A:\n store: StateStore"),
        (list_classes_with_store, "class A:\n store: CatalogState"),
        (list_classes_with_store, "class A:\n def __init__(self, state: StateStore): self._state = state"),
        (list_classes_with_store, "class A:\n def update(self, store: StateStore): self._kv: Final = store.kv"),
        (list_reads_of_live_state, "reader.read(lambda state: state)"),
        (list_reads_of_live_state, "reader.try_read(lambda store: (store.index, store.kv))"),
        (list_reads_of_live_state, "reader.read(lambda store: store.feature(State))"),
        (list_reads_of_live_state, "reader.poll(lambda store: store.catalog.nodes.rows.values(), ())"),
        (list_reads_of_live_state, "def f(store: StateStore): return store.catalog.nodes.rows\nreader.read(f)"),
        (list_reads_of_live_state, "def f(self, state: StateStore): return 1, state.kv\nreader.read_in_steps(self.f)"),
    ],
)
def test_unsafe_use_of_the_store_is_found(search: Callable[[ast.AST], Iterator[str]], source: str) -> None:
    assert list(search(ast.parse(source)))
