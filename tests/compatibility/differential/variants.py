"""Other forms of a request, as real clients send them.

Libraries fill in the fields and parameters that their caller has left out, write flags in the words of their language, and join
paths without looking at slashes. Consul accepts most of that, so programs depend on it.
"""

import random
from typing import Any, Final

from .bodies import Body, list_empty_values

FLAGS: Final = ("passing", "recurse", "keys", "raw", "expanded", "merge-central-config", "connect", "stale", "consistent")
_FLAG_VALUES: Final = ("", "=", "=1", "=True", "=yes", "=None")
_VALUES_FOR_OFF: Final = ("=false", "=False", "=0")
"""These are not sent in a write. `DELETE kv/a?recurse=false` deletes only one key here, and all later reads would differ."""
_IDLE_PARAMETERS: Final = ("dc=", "token=", "ns=", "pretty", "pretty=false", "unknown=1")
_IDLE_IN_READS: Final = ("index=0", "index=", "wait=", "filter=", "near=", "stale=false", "consistent=false", "separator=")
_FREE_FORM_FIELDS: Final = ("Config", "Arguments", "BearerToken")
"""Fields whose keys are data."""


def vary(rng: random.Random, request: str, body: Any, release: str) -> tuple[str, Any]:
    """Return a request such as `GET kv/a?recurse=true` and its JSON body, with one kind of change."""
    method, target = request.split(" ", 1)
    if method == "DNS":
        return f"DNS {''.join(rng.choice((letter, letter.upper())) for letter in target)}", body
    path, _, query = target.partition("?")
    parameters = query.split("&") if query else []
    flags = [position for position, each in enumerate(parameters) if each.partition("=")[0] in FLAGS]
    # We never redirect a write, because many clients would repeat it as a read and report success (see differences.md).
    # Service IDs are taken literally.
    is_redirected = method == "GET" and not path.startswith(("agent/service/", "agent/health/service/id/"))
    changes = ["parameter"] + ["slash"] * is_redirected + ["flag"] * 4 * bool(flags)
    match rng.choice(changes + ["empty", "empty", "case"] * 3 * isinstance(body, dict | list)):
        case "flag":
            position = rng.choice(flags)
            name = parameters[position].partition("=")[0]
            parameters[position] = name + rng.choice(_FLAG_VALUES + _VALUES_FOR_OFF * (method == "GET"))
        case "parameter":
            added = rng.choice(_IDLE_PARAMETERS + _IDLE_IN_READS * (method == "GET"))
            parameters += [added] * (added.partition("=")[0] not in query)
        case "slash":
            parts = path.split("/")
            parts.insert(rng.randrange(len(parts)), "")
            path = "/".join(parts)
        case "empty":
            body = _add_empty_fields(rng, body, release, rng.choice((0.1, 0.3, 1)))
        case _:
            body = _change_case(body, rng.choice((str.lower, str.upper, lambda name: name[0].lower() + name[1:])))
    return f"{method} {path}?{'&'.join(parameters)}".rstrip("?"), body


def _add_empty_fields(rng: random.Random, value: Any, release: str, chance: float) -> Any:
    if isinstance(value, list):
        return [_add_empty_fields(rng, item, release, chance) for item in value]
    if not isinstance(value, dict):
        return value
    empty = list_empty_values(value.record, release) if isinstance(value, Body) else {}
    given = {name: _add_empty_fields(rng, item, release, chance) for name, item in value.items()}
    return given | {name: rng.choice(forms) for name, forms in empty.items() if name not in value and rng.random() < chance}


def _change_case(value: Any, change: Any) -> Any:
    if isinstance(value, list):
        return [_change_case(item, change) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        change(name) if name[0].isupper() else name: item if name in _FREE_FORM_FIELDS else _change_case(item, change)
        for name, item in value.items()
    }
