"""Choice among the functions and operators of one name. Source: PostgreSQL 15, sections 10.2 and 10.3."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from ..errors import SqlError, State
from .casts import align, cast, find_common_type, is_implicit, resolve_unknown
from .values import UNKNOWN, Value, make_value, refuse

type Template = str | Callable[..., Value] | None
"""DuckDB's SQL with `{0}` for the first argument, or a function of the arguments. `None` rejects these types."""

_PREFERRED: Final = ("text", "float8", "timestamptz")


class Overload(NamedTuple):
    parameters: Sequence[str]
    """Types. `any` takes every type; all `T` and `T[]` take their common type; `...` repeats the type before it."""
    result: str
    template: Template


type Overloads = Mapping[str, Sequence[Overload]]


def index_overloads(templates: Mapping[str, Template]) -> dict[str, list[Overload]]:
    """Return the overloads by name. A key is a signature such as `left(text,int4) text`; `|` separates other names."""
    overloads = defaultdict(list)
    for signature, template in templates.items():
        names, _, rest = signature.partition("(")
        parameters, _, result = rest.partition(")")
        for name in names.split("|") if names[0].isalpha() else [names]:
            overloads[name].append(Overload(parameters.replace(",", " ").split(), result.strip(), template))
    return dict(overloads)


def choose(overloads: Overloads, name: str, arguments: Sequence[Value]) -> tuple[Overload, list[Value]]:
    """Return the overload that fits best, with its types bound, and the converted arguments. Raise `SqlError`."""
    types = [argument.type for argument in arguments]
    is_operator = not name[0].isalpha() and name[0] != "_"
    bound = (_bind(overload, types) for overload in overloads.get(name, ()))
    best = max(filter(None, bound), key=lambda overload: _rate(overload.parameters, types, is_operator), default=None)
    if is_operator:
        operands = types if len(types) > 1 else ["", *types]
        described = "operator " + f" {name} ".join(operands).strip()
    else:
        described = f"function {name}({', '.join(types)})"
    if best is None:
        raise SqlError(State.UNDEFINED_FUNCTION, f"{described} does not exist or is not supported", "A cast may help.")
    if best.template is None:
        raise refuse(described, "A cast to another type may help.")
    pairs = zip(arguments, best.parameters, strict=True)
    return best, [resolve_unknown(each) if wanted == "any" else cast(each, wanted) for each, wanted in pairs]


def apply(overload: Overload, arguments: Sequence[Value], **clauses: str) -> Value:
    """Fill in a template. A `numeric` result has the scale of the arguments."""
    if callable(overload.template):
        return overload.template(*arguments, **clauses)
    arguments = align(arguments)
    sql = str(overload.template).format(*(argument.sql for argument in arguments), **clauses)
    numbers = [each for each in arguments if each.type.startswith("numeric") and overload.result.startswith("numeric")]
    return make_value(sql, overload.result, numbers[0].scale, numbers[0].digits) if numbers else make_value(sql, overload.result)


def _bind(overload: Overload, types: Sequence[str]) -> Overload | None:
    parameters = list(overload.parameters)
    if parameters[-1:] == ["..."]:
        parameters[-2:] = parameters[-2:-1] * (len(types) - len(parameters) + 2)
    if len(parameters) != len(types):
        return None
    pairs = list(zip(parameters, types, strict=True))
    if any(wanted[0] == "T" and given != UNKNOWN and (wanted == "T[]") > given.endswith("[]") for wanted, given in pairs):
        return None
    if not all(wanted[0] == "T" or wanted == "any" or is_implicit(given, wanted) for wanted, given in pairs):
        return None
    common = find_common_type([given.removesuffix(wanted[1:]) for wanted, given in pairs if wanted[0] == "T"])
    if common is None or (common.endswith("[]") and "T[]" in (*parameters, overload.result)):
        return None
    return Overload([each.replace("T", common) for each in parameters], overload.result.replace("T", common), overload.template)


def _rate(parameters: Sequence[str], types: Sequence[str], is_operator: bool) -> tuple[int, int, int]:
    """Return a rank: by exact matches, then by preferred types. An operand without a type takes that of the other one."""
    pairs = list(zip(parameters, types, strict=True))
    exact = sum(wanted == given or (is_operator and given == UNKNOWN and wanted in types) for wanted, given in pairs)
    exact += sum(wanted == "any" and given != UNKNOWN and not given.endswith("[]") for wanted, given in pairs)
    return exact, sum(pair == ("text", UNKNOWN) for pair in pairs), sum(wanted in _PREFERRED for wanted, _ in pairs)
