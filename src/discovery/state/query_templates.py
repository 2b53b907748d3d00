"""Templates of prepared queries: one definition for all names with a common prefix.

Text fields of the query's service may contain the variables `${name.full}`, `${name.prefix}`, `${name.suffix}` and
`${agent.segment}`. If the template has a regular expression, `${match(N)}` is its group N in the name. `$${` stands for a literal
`${`. Source: Consul's documentation of prepared queries.

Each lookup renders the template anew, and any caller chooses the name. The work is the size of the template plus the number of
its variables times the length of the name, so all three are limited.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model.records import FailoverTarget, PreparedQuery, QueryFailover, QueryService
from discovery.syntax.regular_expressions import InvalidPattern, compile_pattern

NAME_PREFIX_MATCH: Final = "name_prefix_match"

_MAX_SERVICE_BYTES: Final = 16 * 1024
_MAX_VARIABLES: Final = 256
_MAX_NAME_LENGTH: Final = 512

_VARIABLE: Final = re.compile(r"\$\$\{|\$\{([^}]*+)\}|\$\{[^}]*+\Z")
"""Pattern for a variable `${...}` or the escape `$${` in a template.

It also matches an unclosed `${` up to the end of the text. Otherwise the search would start again at each further `${`, which
takes quadratic time.
"""
_MATCH: Final = re.compile(r"match\((\d+)\)")
_VARIABLE_NAMES: Final = frozenset({"name.full", "name.prefix", "name.suffix", "agent.segment"})

_CONSUL_VARIABLE: Final = "|".join([*map(re.escape, sorted(_VARIABLE_NAMES)), r"match\((?:0|[1-9][0-9]{0,8})\)"])
_CONSUL_TEXT: Final = re.compile(rf"(?:[^$]++|\$\$|\$(?!\{{)|\$\{{[ \t\n]*+(?:{_CONSUL_VARIABLE})[ \t\n]*+\}})*+")
"""Pattern for the template texts that Consul accepts too. Consul reads `$$` as one character, and a leading zero as octal."""
_CONSUL_PATTERN: Final = re.compile(r"(?:(?!\\C|\\[pP]\{\^?\w{3}|\(\?<|\(\?P<\w*+[^\w>])\\?+.)*+", re.ASCII | re.DOTALL)
r"""Pattern for the regular expressions that every release of Consul can compile.

Go does not have `\C` and group names outside of ASCII. Support for `(?<name>` and for names of Unicode scripts depends on Go's
release.
"""


def is_template(query: PreparedQuery) -> bool:
    return bool(query.template.type)


def validate_template(query: PreparedQuery) -> None:
    """Reject a template that cannot be rendered. Raises `InvalidRequest`."""
    template = query.template
    if template.type != NAME_PREFIX_MATCH:
        raise InvalidRequest(f"Bad Template.Type '{template.type}'")
    _require_pattern(template.regexp, "Bad Regexp", is_stored=True)
    for path, text in _iterate_texts("Service", msgspec.to_builtins(query.service)):
        for found in _VARIABLE.finditer(text):
            variable = (found[1] or "").strip()
            if variable and variable not in _VARIABLE_NAMES and not _MATCH.fullmatch(variable):
                where = f"1:{found.start(1) + 1}"
                raise InvalidRequest(f"Bad evaluation for '{text}' in {path}: {where}: unknown variable accessed: {variable}")


def describe_template_excess(query: PreparedQuery) -> str:
    """Return an error text that names the limit that a template exceeds, or an empty text if it exceeds none."""
    encoded = msgspec.json.encode(query.service)
    if len(encoded) > _MAX_SERVICE_BYTES:
        return f"Service has {len(encoded)} bytes as JSON, and the limit for a template is {_MAX_SERVICE_BYTES}"
    if (count := encoded.count(b"${")) > _MAX_VARIABLES:
        return f"Service has {count} variables, and the limit is {_MAX_VARIABLES}"
    return ""


def validate_template_syntax(query: PreparedQuery) -> None:
    """Reject a template or regular expression that is too large, and variables that are empty or unclosed.

    Raises `InvalidRequest`. Call this only before a write enters the log. The log may already have such templates from earlier
    releases, and servers must still apply them.
    """
    if excess := describe_template_excess(query):
        raise InvalidRequest(f"Invalid prepared query: {excess}")
    _require_pattern(query.template.regexp, "failed compiling template: Bad Regexp", is_stored=False)
    for path, text in _iterate_texts("Service", msgspec.to_builtins(query.service)):
        if any(found[0] != "$${" and not (found[1] or "").strip() for found in _VARIABLE.finditer(text)):
            raise InvalidRequest(f"failed compiling template: Bad format '{text}' in {path}: parse error: syntax error")


def is_readable_by_consul(query: PreparedQuery) -> bool:
    """Return whether every release of Consul accepts this prepared query. Our servers accept a few more forms in templates."""
    if not is_template(query):
        return True
    texts = (text for _, text in _iterate_texts("Service", msgspec.to_builtins(query.service)))
    return bool(_CONSUL_PATTERN.fullmatch(query.template.regexp)) and all(map(_CONSUL_TEXT.fullmatch, texts))


def _require_pattern(pattern: str, prefix: str, *, is_stored: bool) -> None:
    try:
        compile_pattern(pattern, is_stored=is_stored)
    except InvalidPattern as error:
        raise InvalidRequest(f"{prefix}: {error}") from None


def _iterate_texts(path: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield all texts in a JSON value with their paths."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _iterate_texts(f"{path}.{key}", item)
    elif isinstance(value, list):
        for number, item in enumerate(value):
            yield from _iterate_texts(f"{path}[{number}]", item)


def require_render_limits(query: PreparedQuery, name: str) -> None:
    """Check that rendering the template `query` for `name` is not too much work.

    Raise `InvalidRequest` if the name is too long. Raise `RequestFailed` if the template is too large, which is possible only if
    an earlier release has stored it.
    """
    if len(name) > _MAX_NAME_LENGTH:
        raise InvalidRequest(
            f"the name of the query has {len(name)} characters, and the limit for a template is {_MAX_NAME_LENGTH}"
        )
    if excess := describe_template_excess(query):
        raise RequestFailed(f"the template of this prepared query is too large, replace or delete it: {excess}")


def render(query: PreparedQuery, name: str, segment: str) -> PreparedQuery:
    """Return the template `query` with its variables replaced, for a lookup of `name` by an agent in `segment`."""
    values = {
        "name.full": name,
        "name.prefix": query.name,
        "name.suffix": name[len(query.name) :],
        "agent.segment": segment,
    }
    found = compile_pattern(query.template.regexp, is_stored=True).search(name) if query.template.regexp else None
    groups = (found.group(0), *found.groups("")) if found is not None else ()

    def value(variable: str) -> str:
        group_reference = _MATCH.fullmatch(variable)
        if group_reference is None:
            return values[variable]
        number = int(group_reference[1].lstrip("0")[:9] or 0)
        return groups[number] if number < len(groups) else ""

    def fill(text: str) -> str:
        return _VARIABLE.sub(lambda match: match[0].replace("$${", "${") if match[1] is None else value(match[1].strip()), text)

    service = _fill_service(query.service, fill)
    if query.template.remove_empty_tags:
        splits = service.splits and [replace(each, tags=[tag for tag in each.tags or () if tag]) for each in service.splits]
        service = replace(service, tags=[tag for tag in service.tags or () if tag], splits=splits)
    return replace(query, service=service)


def _fill_service(service: QueryService, fill: Callable[[str], str]) -> QueryService:
    def fill_list(texts: list[str] | None) -> list[str] | None:
        return None if texts is None else [fill(text) for text in texts]

    def fill_values(pairs: dict[str, str] | None) -> dict[str, str] | None:
        return None if pairs is None else {key: fill(text) for key, text in pairs.items()}

    failover = service.failover
    targets = [FailoverTarget(fill(target.peer), fill(target.datacenter)) for target in failover.targets or ()]
    return replace(
        service,
        service=fill(service.service),
        failover=QueryFailover(
            nearest_n=failover.nearest_n, datacenters=fill_list(failover.datacenters), targets=targets or None
        ),
        ignore_check_ids=fill_list(service.ignore_check_ids),
        near=fill(service.near),
        peer=fill(service.peer),
        tags=fill_list(service.tags),
        node_meta=fill_values(service.node_meta),
        service_meta=fill_values(service.service_meta),
        splits=service.splits and [replace(each, tags=fill_list(each.tags)) for each in service.splits],
    )
