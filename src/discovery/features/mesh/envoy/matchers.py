"""Envoy's matchers for the conditions on HTTP requests, which routers and intentions share."""

from collections.abc import Sequence

from discovery.features.mesh.chains.records import RouteHeader, RouteQueryParam
from discovery.features.mesh.entries.intentions import PermissionHeader

from .values import Json


def match_text(
    *, regex: str, exact: str, prefix: str = "", suffix: str = "", contains: str = "", ignore_case: bool = False
) -> Json | None:
    """Return the `StringMatcher` for the first comparison that is set, or None if none is set."""
    if regex:
        return {"safe_regex": {"regex": regex}}
    texts = {"exact": exact, "prefix": prefix, "suffix": suffix, "contains": contains}
    return next(({kind: text, "ignore_case": ignore_case} for kind, text in texts.items() if text), None)


def match_parameter(parameter: RouteQueryParam) -> Json:
    return _match_field(parameter.name, match_text(regex=parameter.regex, exact=parameter.exact))


def match_header(header: RouteHeader | PermissionHeader) -> Json:
    """Return a `HeaderMatcher` that disregards `Invert`. Envoy stores the header `Host` under its HTTP/2 name, `:ca`."""
    contains, ignore_case = (header.contains, header.ignore_case) if isinstance(header, PermissionHeader) else ("", False)
    text = match_text(
        regex=header.regex,
        exact=header.exact,
        prefix=header.prefix,
        suffix=header.suffix,
        contains=contains,
        ignore_case=ignore_case,
    )
    name = header.name.lower()
    return _match_field(":authority" if name == "host" else name, text)


def match_methods(methods: Sequence[str]) -> Json:
    return match_header(RouteHeader(name=":method", regex="|".join(methods)))


def _match_field(name: str, text: Json | None) -> Json:
    return {"name": name, **({"string_match": text} if text else {"present_match": True})}
