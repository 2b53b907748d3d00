"""Conditions on HTTP requests, which routers and intentions share. The arguments have the field names of config entries."""

from collections.abc import Sequence

from .values import Json


def match_text(condition: Json, field_prefix: str = "") -> Json | None:
    """Return the `StringMatcher` for fields such as `Exact` or `PathExact`, or None if none is set."""
    if pattern := condition.get(f"{field_prefix}Regex"):
        return {"safe_regex": {"regex": pattern}}
    for kind in ("Exact", "Prefix", "Suffix", "Contains"):
        if text := condition.get(field_prefix + kind):
            return {kind.lower(): text, "ignore_case": bool(condition.get("IgnoreCase"))}
    return None


def match_parameter(condition: Json) -> Json:
    text = match_text(condition)
    return {"name": condition["Name"], **({"string_match": text} if text else {"present_match": True})}


def match_header(condition: Json) -> Json:
    """Return a `HeaderMatcher` that disregards `Invert`. Envoy stores the header `Host` under its name in HTTP/2."""
    name = condition["Name"].lower()
    return match_parameter({**condition, "Name": ":authority" if name == "host" else name})


def match_methods(methods: Sequence[str]) -> Json:
    return match_header({"Name": ":method", "Regex": "|".join(methods)})
