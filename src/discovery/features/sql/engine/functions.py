"""The functions and operators that statements may use. The tests compare each with PostgreSQL.

Of two overloads that fit equally well, the earlier one is chosen.
"""

import re
from dataclasses import replace
from functools import partial
from typing import Final

from ..errors import SqlError, State
from . import documents, numbers, patterns, times
from .casts import align, cast, format_output, make_text
from .constants import make_constant
from .overloads import Template, index_overloads
from .values import INTEGERS, JSONS, Value, get_constant, make_value, quote, refuse, require_order

COMPARISONS: Final = ("=", "<>", "<", "<=", ">", ">=")


def _compare(operator: str, left: Value, right: Value) -> Value:
    left, right = align([require_order(left), right])
    return Value(f"({left.sql} {operator} {right.sql})", "bool")


def _select(function: str, *arguments: Value) -> Value:
    """Return the result of a function that returns one of its arguments."""
    if not arguments:
        raise SqlError(State.SYNTAX_ERROR, f"syntax error: {function} needs an argument")
    aligned = align(arguments if function == "coalesce" else [require_order(each) for each in arguments])
    return aligned[0].refer(f"{function}({', '.join(each.sql for each in aligned)})")


def _null_if(value: Value, other: Value) -> Value:
    return value.refer(f"(CASE WHEN {_compare('=', value, other).sql} THEN NULL ELSE {value.sql} END)")


def _concatenate(separator: Value, *arguments: Value) -> Value:
    return make_value(f"concat_ws({', '.join([separator.sql, *map(format_output, arguments)])})", "text")


def _append_text(left: Value, right: Value) -> Value:
    if any(each.type.endswith("[]") or each.type == "jsonb" for each in (left, right)):
        raise refuse(f"operator {left.type} || {right.type}")
    if all(each.type == "text" and each.is_constant for each in (left, right)):
        # Patterns must be constants, and are often built as in `'^' || $1`.
        return make_constant(None if None in (left.constant, right.constant) else f"{left.constant}{right.constant}", "text")
    return make_value(f"{cast(left, 'text').sql} || {cast(right, 'text').sql}", "text")


def _format(pattern: Value, *arguments: Value) -> Value:
    text = get_constant(pattern, "a format")
    if text is None:
        return pattern
    remaining = list(arguments)
    parts = []
    for part in re.split(r"(%.?)", text):
        if part == "%s" and remaining:
            parts.append(format_output(remaining.pop(0)))
        elif part == "%%" or "%" not in part:
            parts.append(quote(part.replace("%%", "%")))
        else:
            raise refuse("a format other than %s with one argument each")
    return make_value(f"concat({', '.join(parts)})", "text")


def _join(items: Value, separator: Value, null: Value | None = None) -> Value:
    item = format_output(Value("item", items.type[:-2], items.scale, items.digits))
    item = f"coalesce({item}, {null.sql})" if null else item
    return make_value(f"_join(list_transform({items.sql}, lambda item: {item}), {separator.sql})", "text")


def _choose_by_name(result: str, templates: dict[str, str], value: Value, name: Value) -> Value:
    """Return the result of a function whose second argument names an encoding."""
    text = get_constant(name, "an encoding")
    template = "NULL" if text is None else templates.get(text.lower().replace("-", ""))
    if template is None:
        raise refuse(f'the encoding "{text}"')
    return make_value(template.format(value.sql), result)


_OPERATORS: Final[dict[str, Template]] = {
    **{f"{operator}({each},{each}) {each}": f"{{0}} {operator} {{1}}" for each in INTEGERS for operator in "+-*%&|"},
    **{f"/({each},{each}) {each}": "{0} // {1}" for each in INTEGERS},
    **{f"{operator}(numeric,numeric) numeric": partial(numbers.add, operator) for operator in "+-%"},
    "*(numeric,numeric) numeric": numbers.multiply,
    "/(numeric,numeric) numeric": numbers.divide,
    **{
        f"{operator}({each},{each}) {each}": f"_finite({{0}} {operator} {{1}})"
        for each in ("float4", "float8")
        for operator in "+-*"
    },
    **{f"/({each},{each}) {each}": "_finite({0} / _divisor({1}))" for each in ("float4", "float8")},
    **{f"-({each}) {each}": "- {0}" for each in (*INTEGERS, "numeric", "float4", "float8", "interval")},
    **{f"+({each}) {each}": "{0}" for each in (*INTEGERS, "numeric", "float8")},
    "^(float8,float8) float8": "_finite(pow({0}, {1}))",
    "^(numeric,numeric) numeric": None,
    **{
        f"{operator}({each},interval) {each}": f"{{0}} {operator} {{1}}"
        for each in ("timestamp", "interval")
        for operator in "+-"
    },
    **{f"{operator}(timestamptz,interval) timestamptz": partial(times.shift, operator) for operator in "+-"},
    **{f"{operator}(date,interval) timestamp": f"{{0}} {operator} {{1}}" for operator in "+-"},
    **{f"{operator}(date,int4) date": f"{{0}} {operator} {{1}}" for operator in "+-"},
    "+(interval,timestamp) timestamp": "{0} + {1}",
    "+(interval,timestamptz) timestamptz": lambda interval, time: times.shift("+", time, interval),
    "+(interval,date) timestamp": "{0} + {1}",
    "-(date,date) int4": "{0} - {1}",
    "-(timestamp,timestamp) interval": "{0} - {1}",
    "-(timestamptz,timestamptz) interval": "{0} - {1}",
    "*(interval,float8) interval": "_multiply_interval({0}, {1})",
    "*(float8,interval) interval": "_multiply_interval({1}, {0})",
    "/(interval,float8) interval": "_divide_interval({0}, _divisor({1}))",
    "||(text,text) text": _append_text,
    "||(jsonb,jsonb) jsonb": documents.concatenate,
    "-(jsonb,text) jsonb": documents.remove_key,
    "||(bytea,bytea) bytea": "{0} || {1}",
    "||(T[],T[]) T[]": "CASE WHEN coalesce({0}, {1}) IS NOT NULL THEN list_concat({0}, {1}) END",
    "||(T[],T) T[]": "list_append({0}, {1})",
    "||(T,T[]) T[]": "list_prepend({0}, {1})",
    "||(text,any) text": _append_text,
    "||(any,text) text": _append_text,
    "~~(text,text) bool": patterns.like,
    "~~(text,text,text) bool": patterns.like,
    "~~*(text,text) bool": partial(patterns.like, ignores_case=True),
    "~~*(text,text,text) bool": partial(patterns.like, ignores_case=True),
    "~(text,text) bool": patterns.matches,
    "~*(text,text) bool": partial(patterns.matches, flags=make_text("i")),
    "^@(text,text) bool": "starts_with({0}, {1})",
    "@>(T[],T[]) bool": "_contains({0}, {1})",
    "<@(T[],T[]) bool": "_contains({1}, {0})",
    "&&(T[],T[]) bool": "list_has_any({0}, {1})",
    "<<(inet,inet) bool": "_is_subnet({0}, {1})",
    ">>(inet,inet) bool": "_is_subnet({1}, {0})",
    "=(jsonb,jsonb) bool": documents.equals,
    "<>(jsonb,jsonb) bool": lambda *both: make_value(f"NOT {documents.equals(*both).sql}", "bool"),
    "@>(jsonb,jsonb) bool": documents.contains,
    "<@(jsonb,jsonb) bool": lambda wanted, document: documents.contains(document, wanted),
    **{f"{operator}(T,T) bool": partial(_compare, operator) for operator in COMPARISONS},
    "?(jsonb,text) bool": "list_contains(_json_keys({0}), {1})",
    "?|(jsonb,text[]) bool": "list_has_any(_json_keys({0}), {1})",
    "?&(jsonb,text[]) bool": "list_has_all(_json_keys({0}), {1})",
    **{f"->({each},{key}) {each}": documents.get_part for each in JSONS for key in ("text", "int4")},
    **{
        f"->>({each},{key}) text": lambda *both: documents.as_text(documents.get_part(*both))
        for each in JSONS
        for key in ("text", "int4")
    },
    **{f"#>({each},text[]) {each}": documents.get_path for each in JSONS},
    **{f"#>>({each},text[]) text": lambda *both: documents.as_text(documents.get_path(*both)) for each in JSONS},
}

_CONDITIONS: Final[dict[str, Template]] = {
    **{f"{name}(T,...) T": partial(_select, name) for name in ("coalesce", "greatest", "least")},
    "nullif(T,T) T": _null_if,
    "grouping(any,any,...) int4": lambda *keys: make_value(f"grouping({', '.join(key.sql for key in keys)})", "int4"),
}

_TEXTS: Final[dict[str, Template]] = {
    "length|char_length|character_length(text) int4": "length({0})",
    "octet_length(text) int4": "strlen({0})",
    "length|octet_length(bytea) int4": "octet_length({0})",
    "lower(text) text": "_lower({0})",
    "upper(text) text": "_upper({0})",
    "initcap(text) text": "_initcap({0})",
    "left(text,int4) text": "left({0}, {1})",
    "right(text,int4) text": "right({0}, {1})",
    "substring|substr(text,int4) text": "_substring({0}, CAST({1} AS BIGINT), 2147483647)",
    "substring|substr(text,int4,int4) text": "_substring({0}, CAST({1} AS BIGINT), {2})",
    "substring(text,text) text": patterns.extract,
    "strpos|position(text,text) int4": "strpos({0}, {1})",
    "starts_with(text,text) bool": "starts_with({0}, {1})",
    "replace(text,text,text) text": "replace({0}, {1}, {2})",
    "translate(text,text,text) text": "translate({0}, {1}, {2})",
    "repeat(text,int4) text": "repeat({0}, {1})",
    "reverse(text) text": "_join(list_reverse(regexp_extract_all({0}, '(?s).')), '')",
    "split_part(text,text,int4) text": "_split_part({0}, {1}, {2})",
    **{f"{name}(text) text": f"{name.removeprefix('b')}({{0}}, ' ')" for name in ("btrim", "ltrim", "rtrim")},
    **{f"{name}(text,text) text": f"{name.removeprefix('b')}({{0}}, {{1}})" for name in ("btrim", "ltrim", "rtrim")},
    **{f"{name}(text,int4) text": f"{name}({{0}}, {{1}}, ' ')" for name in ("lpad", "rpad")},
    **{f"{name}(text,int4,text) text": f"{name}({{0}}, {{1}}, {{2}})" for name in ("lpad", "rpad")},
    "concat(any,any,...) text": partial(_concatenate, make_text("")),
    "concat_ws(text,any,any,...) text": _concatenate,
    "format(text,any,...) text": _format,
    "to_hex(int8) text": "CASE WHEN {0} < 0 THEN _fail('0A000 a negative number is not supported') ELSE lower(hex({0})) END",
    "ascii(text) int4": "ascii({0})",
    "chr(int4) text": "CASE WHEN {0} = 0 THEN _fail('54000 null character not permitted') ELSE chr({0}) END",
    "md5(text) text": "md5({0})",
    "md5(bytea) text": "md5({0})",
    "sha256(bytea) bytea": "unhex(sha256({0}))",
    "encode(bytea,text) text": partial(
        _choose_by_name, "text", {"hex": "lower(hex({0}))", "base64": "regexp_replace(base64({0}), '.{{76}}', '\\0\n', 'g')"}
    ),
    "decode(text,text) bytea": partial(
        _choose_by_name,
        "bytea",
        {
            "hex": "unhex(_require({0}, '(..)*', '22023 odd number of digits'))",
            "base64": r"from_base64(regexp_replace({0}, '\s', '', 'g'))",
        },
    ),
    "convert_from(bytea,text) text": partial(_choose_by_name, "text", {"utf8": "_decode({0})"}),
    "convert_to(text,text) bytea": partial(_choose_by_name, "bytea", {"utf8": "encode({0})"}),
    "regexp_like(text,text) bool": patterns.matches,
    "regexp_like(text,text,text) bool": patterns.matches,
    "regexp_match(text,text) text[]": patterns.extract_groups,
    "regexp_match(text,text,text) text[]": patterns.extract_groups,
    "regexp_replace(text,text,text) text": patterns.substitute,
    "regexp_replace(text,text,text,text) text": patterns.substitute,
    "regexp_split_to_array(text,text) text[]": patterns.split,
}

_NUMBERS: Final[dict[str, Template]] = {
    **{f"abs({each}) {each}": "abs({0})" for each in (*INTEGERS, "numeric", "float4", "float8")},
    **{f"mod({each},{each}) {each}": "{0} % {1}" for each in (*INTEGERS, "numeric")},
    "round(float8) float8": "round_even({0}, 0)",
    "trunc(float8) float8": "trunc({0})",
    "floor(float8) float8": "floor({0})",
    "ceil|ceiling(float8) float8": "ceil({0})",
    "sign(float8) float8": "sign({0})",
    **{f"{name}(numeric{rest}) numeric": partial(numbers.shorten, name) for name in ("round", "trunc") for rest in ("", ",int4")},
    "floor(numeric) numeric": numbers.floor,
    "ceil|ceiling(numeric) numeric": lambda value: make_value(f"ceil({value.sql})", "numeric"),
    "sign(numeric) numeric": lambda value: make_value(f"sign({value.sql})", "numeric"),
    "power|pow(float8,float8) float8": "_finite(pow({0}, {1}))",
    "sqrt(float8) float8": "CASE WHEN {0} < 0 THEN _fail('22023 square root of a negative number') ELSE sqrt({0}) END",
    "exp(float8) float8": "_finite(exp({0}))",
    "ln(float8) float8": "CASE WHEN {0} <= 0 THEN _fail('22023 logarithm of zero or less') ELSE ln({0}) END",
    "log|log10(float8) float8": "CASE WHEN {0} <= 0 THEN _fail('22023 logarithm of zero or less') ELSE log10({0}) END",
    "sqrt|exp|ln|log|log10(numeric) numeric": None,
    "power|pow(numeric,numeric) numeric": None,
    "width_bucket(float8,float8,float8,int4) int4": """CASE WHEN {3} <= 0 OR {1} >= {2}
        THEN _fail('22023 the count must be positive, and the lower bound below the upper one')
        WHEN {0} + {1} + {2} + {3} IS NOT NULL THEN least(greatest(floor({3} * ({0} - {1}) / ({2} - {1})), -1), {3}) + 1 END""",
    "pi() float8": "pi()",
    "random() float8": "random()",
}

_TIMES: Final[dict[str, Template]] = {
    **{f"date_trunc(text,{each}) {each}": times.truncate for each in ("timestamptz", "timestamp", "interval")},
    **{f"extract(text,{each}) numeric": times.extract for each in ("timestamptz", "timestamp", "date", "interval")},
    **{f"date_part(text,{each}) float8": times.extract_float for each in ("timestamptz", "timestamp", "date", "interval")},
    **{f"date_bin(interval,{each},{each}) {each}": "_bin({0}, {1}, {2})" for each in ("timestamptz", "timestamp")},
    **{f"age({each},{each}) interval": times.measure_age for each in ("timestamptz", "timestamp")},
    **{f"to_char({each},text) text": times.format_time for each in ("timestamptz", "timestamp")},
    "timezone(text,timestamptz) timestamp": times.change_zone,
    "timezone(text,timestamp) timestamptz": times.change_zone,
    **{f"age({each}) interval": times.measure_age_today for each in ("timestamptz", "timestamp")},
    "date_trunc(text,timestamptz,text) timestamptz": times.truncate_in_zone,
    "to_char(interval,text) text": times.format_interval,
    "justify_hours(interval) interval": "_justify_hours(_months({0}), day({0}) * 86400000000 + _microseconds({0}))",
    "justify_interval(interval) interval": "_justify((_months({0}) * 30 + day({0})) * 86400000000 + _microseconds({0}))",
    "date(timestamptz) date": lambda time: cast(time, "date"),
    "to_timestamp(float8) timestamptz": "make_timestamp(CAST({0} * 1e6 AS BIGINT))",
    "make_date(int4,int4,int4) date": "make_date({0}, {1}, {2})",
    "make_interval(int4,int4,int4,int4,int4,int4,float8) interval": """_interval({0} * 12 + {1}, {2} * 7 + {3},
        {4} * 3600000000 + CAST({5} AS BIGINT) * 60000000 + CAST({6} * 1e6 AS BIGINT))""",
    "now|statement_timestamp|transaction_timestamp|clock_timestamp() timestamptz": "now()",
}

_ARRAYS: Final[dict[str, Template]] = {
    "cardinality(T[]) int4": "len({0})",
    "array_length|array_upper(T[],int4) int4": "CASE WHEN {1} = 1 THEN nullif(len({0}), 0) END",
    "array_lower(T[],int4) int4": "CASE WHEN {1} = 1 AND len({0}) > 0 THEN 1 END",
    "array_position(T[],T) int4": "list_position({0}, {1})",
    "array_append(T[],T) T[]": _OPERATORS["||(T[],T) T[]"],
    "array_prepend(T,T[]) T[]": _OPERATORS["||(T,T[]) T[]"],
    "array_cat(T[],T[]) T[]": _OPERATORS["||(T[],T[]) T[]"],
    "array_remove(T[],T) T[]": "list_filter({0}, lambda item: item IS DISTINCT FROM {1})",
    "array_replace(T[],T,T) T[]": "list_transform({0}, lambda item: CASE WHEN item IS DISTINCT FROM {1} THEN item ELSE {2} END)",
    "array_to_string(T[],text) text": _join,
    "array_to_string(T[],text,text) text": _join,
    "string_to_array(text,text) text[]": "_split({0}, {1})",
}

_DOCUMENTS: Final[dict[str, Template]] = {
    **{f"{each}_typeof({each}) text": "_json_kind({0})" for each in JSONS},
    **{f"{each}_array_length({each}) int4": "json_array_length(_require_kind({0}, 'ARRAY'))" for each in JSONS},
    **{f"{each}_extract_path({each},text,text,...) {each}": documents.get_path for each in JSONS},
    **{f"{each}_extract_path_text({each},text,text,...) text": _OPERATORS["#>>(json,text[]) text"] for each in JSONS},
    "jsonb_set(jsonb,text[],jsonb) jsonb": documents.set_path,
    "jsonb_exists(jsonb,text) bool": _OPERATORS["?(jsonb,text) bool"],
    "to_json|row_to_json|array_to_json(any) json": documents.encode,
    "to_jsonb(any) jsonb": lambda value: replace(documents.encode(value), type="jsonb"),
    "json_build_object(any,...) json": documents.build_object,
    "json_build_array(any,...) json": documents.build_array,
    "jsonb_build_object(any,...) jsonb": lambda *values: replace(documents.build_object(*values), type="jsonb"),
    "jsonb_build_array(any,...) jsonb": lambda *values: replace(documents.build_array(*values), type="jsonb"),
}

FUNCTIONS: Final = index_overloads(_OPERATORS | _CONDITIONS | _TEXTS | _NUMBERS | _TIMES | _ARRAYS | _DOCUMENTS)

SET_FUNCTIONS: Final = index_overloads(
    {
        "unnest(T[]) T[]": "{0}",
        **{f"generate_series({each},{each}) {each}[]": "generate_series({0}, {1})" for each in ("int4", "int8")},
        **{
            f"generate_series({each},{each},{each}) {each}[]": "generate_series({0}, {1}, _step({2}, 0))"
            for each in ("int4", "int8")
        },
        "generate_series(timestamptz,timestamptz,interval) timestamptz[]": times.list_series,
        "generate_series(timestamp,timestamp,interval) timestamp[]": times.SERIES,
        "generate_subscripts(T[],int4) int4[]": "CASE WHEN {1} = 1 THEN generate_series(1, len({0})) END",
        "regexp_matches(text,text) text[][]": patterns.list_matches,
        "regexp_matches(text,text,text) text[][]": patterns.list_matches,
        "regexp_split_to_table(text,text) text[]": patterns.split,
        "string_to_table(text,text) text[]": "_split({0}, {1})",
        **{f"{each}_object_keys({each}) text[]": documents.list_keys for each in JSONS},
        **{f"{each}_array_elements({each}) {each}[]": partial(documents.list_elements, is_text=False) for each in JSONS},
        **{f"{each}_array_elements_text({each}) text[]": partial(documents.list_elements, is_text=True) for each in JSONS},
        **{f"{each}_each({each}) {each}[]": partial(documents.list_values, is_text=False) for each in JSONS},
        **{f"{each}_each_text({each}) text[]": partial(documents.list_values, is_text=True) for each in JSONS},
    }
)
"""Functions that return rows. Their templates return the rows as an array; those of `json_each` only the values."""
