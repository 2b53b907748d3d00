"""DuckDB macros that the templates use. Statements cannot call them.

A macro repeats the expression of an argument at each use. `list_transform([x], lambda v: …)[1]` computes it once.
"""

import re
from string import ascii_lowercase, ascii_uppercase
from typing import Final

from ..addresses import IPV4, IPV6
from ..errors import SqlError, State
from .failures import RAISED
from .values import FREE_SCALE

_ROUNDINGS: Final = [
    f"WHEN {scale} THEN CAST(round(x, {scale}) AS DECIMAL(38,{FREE_SCALE}))" for scale in range(0, FREE_SCALE, 4)
]
_MAX_JSONB_TOKENS: Final = 5000
"""The time to split a document grows with the square of this number, and DuckDB cannot be interrupted meanwhile."""
_DEFINITIONS: Final = {
    "_fail(message)": f"error('{RAISED}' || message)",
    "_require(x, pattern, message)": "CASE WHEN NOT regexp_full_match(x, pattern) THEN _fail(message) ELSE x END",
    # Text. The collation is C, in which only ASCII letters have a case.
    "_lower(x)": f"CASE WHEN strlen(x) = length(x) THEN lower(x) ELSE translate(x, '{ascii_uppercase}', '{ascii_lowercase}') END",
    "_upper(x)": f"CASE WHEN strlen(x) = length(x) THEN upper(x) ELSE translate(x, '{ascii_lowercase}', '{ascii_uppercase}') END",
    "_initcap(x)": """list_aggregate(list_append(list_transform(regexp_extract_all(x, '[A-Za-z0-9]+|[^A-Za-z0-9]+'),
        lambda word: _upper(word[1]) || _lower(word[2:])), left(x, 0)), 'string_agg', '')""",
    "_substring(x, start, count)": """CASE WHEN count < 0 THEN _fail('22011 negative substring length not allowed')
        WHEN start + count IS NOT NULL THEN substring(x, greatest(start, 1), greatest(count + least(start - 1, 0), 0)) END""",
    "_split(x, separator)": """CASE WHEN x = '' THEN [] WHEN separator IS NULL THEN string_split(x, '')
        WHEN separator = '' AND x IS NOT NULL THEN [x] ELSE string_split(x, separator) END""",
    "_split_part(x, separator, n)": """CASE WHEN n = 0 THEN _fail('22023 field position must not be zero')
        WHEN x IS NOT NULL AND separator IS NOT NULL AND n IS NOT NULL THEN coalesce(_split(x, separator)[n], '') END""",
    "_join(items, separator)": """CASE WHEN items IS NOT NULL AND separator IS NOT NULL THEN
        coalesce(list_reduce(list_resize(list_filter(items, lambda e: e IS NOT NULL), greatest(list_count(items), 1)),
        lambda a, b: a || separator || b), '') END""",
    "_decode(x)": "coalesce(try(decode(x)), CASE WHEN x IS NOT NULL THEN _fail('22021 invalid byte sequence for UTF8') END)",
    # Arrays
    "_item(items, n)": "items[CASE WHEN n > 0 THEN n END]",
    "_slice(items, low, high)": "CASE WHEN low + high IS NOT NULL THEN items[greatest(low, 1):greatest(high, 0)] END",
    "_is_in(x, items)": """CASE WHEN list_contains(items, x) THEN true
        WHEN len(items) = 0 OR (x IS NOT NULL AND list_count(items) = len(items)) THEN false END""",
    "_contains(a, b)": "CASE WHEN a IS NOT NULL THEN list_has_all(a, b) AND list_count(b) = len(b) END",
    "_format_array(items)": r"""'{' || _join(list_transform(items, lambda item: CASE WHEN item IS NULL THEN 'NULL'
        WHEN regexp_matches(item, '(?i)^$|^null$|[{},"\\\s\v]') THEN '"' || regexp_replace(item, '["\\]', '\\\0', 'g') || '"'
        ELSE item END), ',') || '}'""",
    # Numbers
    "_step(x, zero)": "CASE WHEN x = zero THEN _fail('22023 step size cannot equal zero') ELSE x END",
    "_divisor(x)": "CASE WHEN x = 0 THEN _fail('22012 division by zero') ELSE x END",
    "_finite(x)": "CASE WHEN NOT isfinite(x) THEN _fail('22003 value out of range: overflow') ELSE x END",
    "_format_float(x)": r"""CASE WHEN abs(x) >= 1e15 AND abs(x) < 1e16 OR NOT isfinite(x)
        THEN _fail('0A000 text from this float is not supported') ELSE regexp_replace(CAST(x AS VARCHAR), '\.0$', '') END""",
    "_trim_zeros(x)": r"regexp_replace(CAST(x AS VARCHAR), '\.0*$|(\.\d*[1-9])0*$', '\1')",
    "_power_of_ten(n)": "CAST('1' || repeat('0', n) AS HUGEINT)",
    # `weight` and `first` are the position and the value of the first digit in base 10,000.
    "_weigh(n, scale, exponent)": """{'n': n, 'scale': scale, 'weight': CASE WHEN n = 0 THEN 0 ELSE exponent >> 2 END,
        'first': CAST(left(abs(n) || '000', (exponent & 3) + 1) AS INTEGER)}""",
    "_split_number(x)": """list_transform([{'n': CAST(replace(x, '.', '') AS HUGEINT), 'scale': length(split_part(x, '.', 2))}],
        lambda v: _weigh(v.n, v.scale, length(CAST(abs(v.n) AS VARCHAR)) - v.scale - 1))[1]""",
    # A quotient has at least 16 significant digits, and at least the scale of each operand.
    "_choose_scale(a, b)": f"""least({FREE_SCALE},
        greatest(16 - 4 * (a.weight - b.weight - CAST(a.first <= b.first AS INTEGER)), a.scale, b.scale))""",
    "_divide_at(a, b, scale)": f"""CAST(sign(a.n) * sign(b.n) * _power_of_ten({FREE_SCALE} - scale)
        * ((2 * abs(a.n) * _power_of_ten(scale - a.scale + b.scale) + abs(b.n)) // (2 * abs(b.n))) AS DECIMAL(38,0))
        * CAST('1e-{FREE_SCALE}' AS DECIMAL(38,{FREE_SCALE}))""",
    "_divide(a, b)": """list_transform([{'a': _split_number(a), 'b': _split_number(b)}],
        lambda v: _divide_at(v.a, v.b, _choose_scale(v.a, v.b)))[1]""",
    # One step of Newton's method doubles the digits of the float.
    "_root(x)": f"""list_transform([CAST(sqrt(CAST(x AS DOUBLE)) AS DECIMAL(38,{FREE_SCALE // 2}))], lambda r:
        CAST(r AS DECIMAL(38,{FREE_SCALE}))
        + CAST(CAST(x - r * r AS DOUBLE) / greatest(2 * CAST(r AS DOUBLE), 1e-12) AS DECIMAL(38,{FREE_SCALE})))[1]""",
    "_round_to(x, scale)": f"CASE scale {' '.join(_ROUNDINGS)} ELSE x END",
    "_root_of_quotient(a, b)": """list_transform([{'a': _split_number(a), 'b': _split_number(b)}],
        lambda v: _round_to(_root(_divide_at(v.a, v.b, _choose_scale(v.a, v.b))), _choose_scale(v.a, v.b)))[1]""",
    # Times
    "_rounding(x)": r"to_microseconds(CAST(regexp_matches(x, '\.\d{6}[5-9]') AS INTEGER))",
    "_read_time(x)": r"""CAST(CAST(regexp_replace(x, '^(.{16})( ?[-+ZU]|$)', '\1:00\2') AS TIMESTAMPTZ) AS TIMESTAMP)
        + _rounding(x)""",
    "_read_local_time(x)": r"CAST(regexp_extract(x, '^.{10}(.[0-9:.]+)?') AS TIMESTAMP) + _rounding(x)",
    "_format_offset(s)": r"""CASE WHEN s < 0 THEN '-' ELSE '+' END
        || regexp_replace(CAST(to_seconds(abs(s)) AS VARCHAR), '(:00)+$', '')""",
    "_format_in_zone(x, shown)": "CAST(shown AS VARCHAR) || _format_offset((epoch_us(shown) - epoch_us(x)) // 1000000)",
    "_interval(months, days, us)": """to_months(CAST(months AS INTEGER)) + to_days(CAST(days AS INTEGER))
        + to_microseconds(CAST(us AS BIGINT))""",
    "_months(x)": "year(x) * 12 + month(x)",
    "_microseconds(x)": "hour(x) * 3600000000 + minute(x) * 60000000 + microsecond(x)",
    "_interval_us(x)": "year(x) * 31557600000000 + (month(x) * 30 + day(x)) * 86400000000 + _microseconds(x)",
    "_justify_hours(months, us)": """CASE WHEN sign(months) * sign(us) < 0 THEN _fail('0A000 mixed signs are not supported')
        ELSE _interval(months, us // 86400000000, us % 86400000000) END""",
    "_justify(us)": "_justify_hours(us // 2592000000000, us % 2592000000000)",
    "_spread(months, days, us)": """CASE WHEN months <> trunc(months) THEN _fail('0A000 a fraction of a month is not supported')
        ELSE _interval(months, trunc(days), us + round((days - trunc(days)) * 86400e6)) END""",
    "_multiply_interval(x, n)": "_spread(_months(x) * n, day(x) * n, _microseconds(x) * n)",
    "_divide_interval(x, n)": "_spread(_months(x) / n, day(x) / n, _microseconds(x) / n)",
    "_format_interval(x)": r"""regexp_replace(regexp_replace(replace(CAST(x AS VARCHAR), 'month', 'mon'),
        '-1 (year|mon|day)\b', '-1 \1s', 'g'), '(-\d+ \w+ )(\d)', '\1+\2', 'g')""",
    "_bin(stride, x, origin)": """CASE WHEN _months(stride) <> 0 OR _interval_us(stride) <= 0
        THEN _fail('0A000 the stride must be positive and have no months') ELSE make_timestamp(epoch_us(x)
        - ((epoch_us(x) - epoch_us(origin)) % _interval_us(stride) + _interval_us(stride)) % _interval_us(stride)) END""",
    # Addresses have the form of `Address.sort_key`. An octet above 255 becomes an `x`.
    "_read_octets(x)": """list_aggregate(list_transform(regexp_extract_all(x, '[0-9]+'), lambda octet:
        coalesce(lpad(bin(TRY_CAST(octet AS UTINYINT)), 8, '0'), 'x')), 'string_agg', '')""",
    "_read_groups(x)": """coalesce(list_aggregate(list_transform(regexp_extract_all(x, '[^:]+'), lambda word:
        CASE WHEN contains(word, '.') THEN _read_octets(word) ELSE lpad(bin(TRY_CAST('0x' || word AS INTEGER)), 16, '0') END),
        'string_agg', ''), '')""",
    "_mark_prefix(version, bits, size)": "version || left(bits, size) || '/' || substring(bits, size + 1)",
    "_read_ipv4(x, size)": """list_transform([_read_octets(x)], lambda known: CASE WHEN size <= 32 AND size < length(known) + 8
        AND NOT contains(known, 'x') THEN _mark_prefix('4', rpad(known, 32, '0'), size) END)[1]""",
    "_read_ipv6(x, size)": """list_transform([list_transform(string_split(x, '::'), lambda half: _read_groups(half))],
        lambda halves: CASE WHEN size > 128 OR contains(concat(halves[1], halves[2]), 'x') THEN NULL
        WHEN length(halves[1] || halves[2]) < 128 OR (len(halves) = 1 AND length(halves[1]) = 128)
        THEN _mark_prefix('6', concat(rpad(halves[1], CAST(128 - length(concat(halves[2])) AS INTEGER), '0'), halves[2]), size)
        END)[1]""",
    "_read_prefix(x, whole)": "CASE WHEN contains(x, '/') THEN TRY_CAST(split_part(x, '/', 2) AS UTINYINT) ELSE whole END",
    "_read_inet(x)": f"""list_transform([x], lambda given: coalesce(CASE
        WHEN regexp_full_match(given, '{IPV4}') THEN _read_ipv4(split_part(given, '/', 1), _read_prefix(given, 32))
        WHEN regexp_full_match(given, '{IPV6}') THEN _read_ipv6(split_part(given, '/', 1), _read_prefix(given, 128)) END,
        CASE WHEN given IS NOT NULL
        THEN _fail('22P02 invalid input syntax for type inet: "' || left(given, 200) || '"') END))[1]""",
    "_is_subnet(a, b)": """list_transform([[split_part(a, '/', 1), split_part(b, '/', 1)]],
        lambda pair: starts_with(pair[1], pair[2]) AND pair[1] <> pair[2])[1]""",
    "_format_octets(x)": """list_aggregate(list_transform(regexp_extract_all(right(x, 32), '.{8}'),
        lambda octet: CAST('0b' || octet AS INTEGER)), 'string_agg', '.')""",
    # The first of the longest runs of zeros is left out.
    "_format_groups(x)": r"""list_transform([':' || list_aggregate(list_transform(regexp_extract_all(x, '.{16}'),
        lambda word: printf('%x', CAST('0b' || word AS INTEGER))), 'string_agg', ':') || ':'], lambda words:
        regexp_replace(regexp_replace(words, coalesce(list_max(regexp_extract_all(words, ':(?:0:){2,}')), '::'), '::'),
        '^:([^:])|([^:]):$', '\1\2', 'g'))[1]""",
    "_format_host(x)": """list_transform([x], lambda digits: CASE WHEN length(digits) = 32 THEN _format_octets(digits)
        WHEN regexp_matches(digits, '^0{80}1{16}') THEN '::ffff:' || _format_octets(digits)
        WHEN regexp_matches(digits, '^0{96,111}1') THEN '::' || _format_octets(digits) ELSE _format_groups(digits) END)[1]""",
    "_format_inet(x)": """list_transform([x],
        lambda stored: _format_host(replace(stored[2:], '/', '')) || '/' || (strpos(stored, '/') - 2))[1]""",
    "_shorten_inet(x)": r"regexp_replace(x, '^([^:]*)/32$|/128$', '\1')",
    # JSON. DuckDB also accepts a comma before a closing bracket, NaN and Infinity.
    "_require_json(x)": r"""CASE WHEN NOT json_valid(x) OR regexp_matches(regexp_replace(x, '"([^"\\]|\\.)*"', '0', 'g'),
        '(?i),\s*[]}]|nan|inf') THEN _fail('22P02 invalid input syntax for type json') ELSE x END""",
    "_is_container(x)": "ltrim(x, E' \\t\\r\\n')[1] IN ('{', '[')",
    "_format_token(x)": """CASE WHEN x[1] = '"' THEN CAST(to_json(x ->> '$') AS VARCHAR) ELSE x END""",
    "_keep_first(x)": """list_transform([x], lambda pairs: list_transform(pairs,
        lambda pair, number: CASE WHEN number = 1 OR pairs[number - 1].key <> pair.key THEN pair.text END))[1]""",
    "_join_members(x)": "coalesce(list_aggregate(x, 'string_agg', ', '), '')",
    # The members of a jsonb are its opening bracket and the texts of its elements, or of its keys and values in turn. A scalar
    # is its only member. Of equal keys, the last one counts. With the value NULL, it removes the key.
    "_join_jsonb(x)": """list_transform([x], lambda members: CASE members[1]
        WHEN '[' THEN '[' || _join_members(members[2:]) || ']'
        WHEN '{' THEN '{' || _join_members(_keep_first(list_sort(list_transform(range(2, len(members), 2), lambda place:
            {'size': strlen(members[place] ->> '$'), 'key': members[place] ->> '$', 'age': -place,
            'text': members[place] || ': ' || members[place + 1]})))) || '}'
        ELSE members[1] END)[1]""",
    # Macros cannot call themselves, so a stack holds the members of the containers that are not closed yet.
    "_split_jsonb(x)": rf"""list_transform([regexp_extract_all(x, '"(?:[^"\\]|\\.)*"|[][{{}}]|[^][{{}}",:\s]+')], lambda tokens:
        list_reduce(list_transform(tokens[:CASE WHEN len(tokens) > {_MAX_JSONB_TOKENS}
                THEN _fail('54000 a jsonb with more than {_MAX_JSONB_TOKENS} keys, values and brackets cannot be rewritten')
                ELSE greatest(len(tokens) - 1, 1) END], lambda token: [[_format_token(token)]]),
            lambda stack, next: CASE WHEN next[1][1] IN ('{{', '[') THEN stack || next
                WHEN next[1][1] IN ('}}', ']') THEN stack[:-3] || [stack[-2] || [_join_jsonb(stack[-1])]]
                ELSE stack[:-2] || [stack[-1] || next[1]] END)[1])[1]""",
    "_find_member(members, key)": "members[list_filter(range(2, len(members), 2), lambda slot: members[slot] = key)[-1] + 1]",
    "_as_elements(members)": "CASE WHEN members[1] = '[' THEN members[2:] ELSE [_join_jsonb(members)] END",
    "_format_jsonb(x)": "_join_jsonb(_split_jsonb(x))",
    "_pointer(key)": "'/' || replace(replace(key, '~', '~0'), '/', '~1')",
    "_require_kind(x, kind)": """CASE WHEN json_type(x) <> kind
        THEN _fail('22023 expected a JSON ' || lower(kind)) ELSE x END""",
    # DuckDB reads a fraction as a float. If that could round one, all numbers become marked strings until the part is extracted.
    # Each match begins where the last one ended, and so outside of a string. For that, the document must end with a number.
    "_mark_numbers(x)": r"""list_transform([CAST(x AS VARCHAR)], lambda whole:
        CASE WHEN regexp_matches(whole, '"\\u0000(#|\\u0023)')
        THEN _fail('0A000 a JSON string that begins with a null character and # is not supported')
        WHEN regexp_matches(whole, '[\d.]{16}|\d[eE][-+]?\d{3,}\s*([]},]|$)')
        THEN regexp_replace(whole || ' 0', '((?:"(?:[^"\\]|\\.)*"|[^"\d-])*)([\d-][\d.eE+-]*)', '\1"\\u0000#\2"', 'g')
            [:-length(' "\u0000#0"') - 1] ELSE whole END)[1]""",
    "_unmark_numbers(x)": r"""regexp_replace(CAST(x AS VARCHAR), '"\\u0000#([\d.eE+-]+)"', '\1', 'g')""",
    # DuckDB writes a part of a document anew. This finds its original white space and the last zeros of its numbers.
    "_loosen(part)": r"""part.regexp_replace('[][{}\\.+*?()|^$]', '\\\0', 'g').regexp_replace('\\[[{]|[,:]', '\\s*\0\\s*', 'g')
        .regexp_replace('\\[]}]', '\\s*\0', 'g').regexp_replace('\\\.\d+', '\00*', 'g')""",
    "_find_source(document, key, part)": r"""CASE WHEN NOT regexp_matches(part, '^[[{]|^-?\d+\.') THEN part
        ELSE coalesce(nullif(regexp_extract(document, coalesce(regexp_escape(to_json(key)) || '\s*:', '(?:^|[:,[])')
        || '\s*(' || _loosen(part) || ')(?:\D|$)', 1), ''), part) END""",
    "_unquote(x)": """CASE WHEN x[1] = '"' THEN json_extract_string(x, '$') ELSE nullif(x, 'null') END""",
    "_json_kind(x)": """CASE WHEN json_type(x) IN ('BIGINT', 'UBIGINT', 'DOUBLE') THEN 'number'
        ELSE replace(lower(json_type(x)), 'varchar', 'string') END""",
    "_json_keys(x)": """CASE json_type(x) WHEN 'OBJECT' THEN json_keys(x)
        WHEN 'ARRAY' THEN json_extract(x, '$[*]').list_filter(lambda e: json_type(e) = 'VARCHAR')
            .list_transform(lambda e: e ->> '$')
        WHEN 'VARCHAR' THEN [x ->> '$'] ELSE CASE WHEN x IS NOT NULL THEN [] END END""",
    "_jsonb_keys(x)": """list_transform(list_sort(list_transform(list_distinct(json_keys(x)),
        lambda k: {'size': strlen(k), 'key': k})), lambda k: k.key)""",
}

MACROS: Final = ";".join(f"CREATE MACRO {head} AS {body}" for head, body in _DEFINITIONS.items())

_MAX_EXPANDED_CALLS: Final = 300_000
_REPETITIONS: Final = {
    name: max(len(re.findall(rf"\b{parameter}\b", body)) for parameter in parameters)
    for head, body in _DEFINITIONS.items()
    for name, *parameters in [re.findall(r"\w+", head)]
}


def limit_expansion(sql: str) -> None:
    """Raise `SqlError` if nested macros would make a statement huge. DuckDB cannot be interrupted while it expands them."""
    copies = [1]
    total = 0
    for match in re.finditer(r"""'[^']*'|"[^"]*"|(\w*+)\(|\)|\w+""", sql):
        if match[0] == ")":
            copies.pop()
        elif match[1] is not None:
            total += copies[-1]
            copies.append(copies[-1] * _REPETITIONS.get(match[1], 1))
        if total > _MAX_EXPANDED_CALLS:
            raise SqlError(State.STATEMENT_TOO_COMPLEX, "the statement is too complex")
