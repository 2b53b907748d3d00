"""Bounds on `kv`: they are narrow for the documented conditions, and never change the result of a query."""

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from discovery.features.sql.engine import Database, parse
from discovery.features.sql.errors import SqlError
from discovery.features.sql.statements.bounds import Bounds, find_bounds
from discovery.features.sql.types import Column, SqlType

KEYS = ["a", "A", "ab", "a/b", "a//b", "a_b", "a%", "a%b", "a\\b", "a!b", "a ", "b", "b/a", "../x", "%", "é", "1", "it's"]
PATTERNS = [*KEYS, "", "a%", "a/%", "_", "%b", "a\\_%", "a\\%%", "a\\\\%", "a!_%", "a!!%", "a%%b", "\\a%", "a__b"]
CONDITIONS = [
    "{key} = {text}",
    "{text} = {key}",
    "{key} <> {text}",
    "{key} = {other}",
    "{key} IN ({text}, {text})",
    "{key} IN ({text}, NULL, {other})",
    "{key} NOT IN ({text})",
    "{key} IN (SELECT value FROM kv WHERE {inner})",
    "{key} = ANY (ARRAY[{text}, {text}])",
    "{key} = ANY ($2::text[])",
    "{key} = ALL (ARRAY[]::text[])",
    "{key} LIKE {text}",
    "{key} LIKE {text} ESCAPE '!'",
    "{key} LIKE {text} ESCAPE ''",
    "{key} LIKE {text} ESCAPE '%'",
    "{key} LIKE {text} || '%'",
    "{key} NOT LIKE {text}",
    "{key} NOT LIKE {text} ESCAPE '!'",
    "{key} ILIKE {text}",
    "{text} LIKE {key}",
    "starts_with({key}, {text})",
    "starts_with({text}, {key})",
    "{key}::text = {text}::text",
    "{key}::varchar(1) = {text}",
    "{key} = {text}::varchar(1)",
    "lower({key}) = {text}",
    "({key} = {text}) IS NOT TRUE",
    "{key} IS NULL",
    "EXISTS (SELECT 1 FROM kv WHERE {key} = {text} OR {inner})",
    "EXISTS (SELECT 1 FROM kv WHERE {key} = {text})",
]
BOUNDING_CONDITIONS = ["{key} = {text}", "{key} LIKE {text}", "{key} LIKE {text} ESCAPE '!'"]
JOINS = ["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"]
QUERIES = [
    "SELECT * FROM kv WHERE {inner}",
    "SELECT value AS key FROM public.kv WHERE {inner}",
    "SELECT * FROM kv x (value, key) WHERE {inner}",
    "SELECT * FROM (SELECT value AS key FROM kv) s WHERE {inner}",
    "SELECT * FROM (SELECT * FROM kv ORDER BY key LIMIT 5) s WHERE {inner}",
    "SELECT key FROM kv WHERE {inner} UNION ALL SELECT key FROM kv WHERE {inner}",
    "SELECT key, (SELECT count(*) FROM kv) FROM kv WHERE {inner}",
    "WITH kv AS (SELECT value AS key, key AS value FROM kv) SELECT * FROM kv WHERE {inner}",
    "WITH kv AS (SELECT * FROM kv WHERE {inner}) SELECT * FROM kv x, public.kv y WHERE {both}",
    "WITH s AS (SELECT * FROM kv), kv AS (SELECT * FROM s) SELECT * FROM kv WHERE {inner}",
    "SELECT * FROM kv x, kv y WHERE {both}",
    "SELECT * FROM kv x {join} kv y ON x.value = y.key WHERE {both}",
    "SELECT * FROM kv x {join} kv y ON x.value = y.key AND {both} WHERE {both}",
    "SELECT * FROM (SELECT 'a' AS key) x {join} kv y ON {both}",
    "SELECT * FROM (SELECT 'a' AS key) x {join} kv y ON x.key <> y.key WHERE {both}",
    "SELECT * FROM kv x {join} (SELECT 'a' AS key) y ON {both}",
    "SELECT * FROM kv x {join} (SELECT 'a' AS key) y USING (key) WHERE {inner}",
]
SEED = 1
QUERY_COUNT = 800


def build_condition(generator: random.Random, keys: Sequence[str], depth: int = 2) -> str:
    if depth and generator.random() < 0.4:
        form = generator.choice(["({} AND {})", "{} AND {}", "({} OR {})", "NOT ({} AND {})"])
        return form.format(*(build_condition(generator, keys, depth - 1) for _ in range(2)))
    condition = generator.choice(generator.choice([CONDITIONS, BOUNDING_CONDITIONS]))
    while "{text}" in condition:
        text = generator.choice(["$1", *["'" + generator.choice(PATTERNS).replace("'", "''") + "'"] * 4])
        condition = condition.replace("{text}", text, 1)
    inner = build_condition(generator, ["key"], 0) if "{inner}" in condition else ""
    return condition.format(key=generator.choice(keys), other=generator.choice(keys), inner=inner)


def build_query(generator: random.Random) -> str:
    query = generator.choice(QUERIES).replace("{join}", generator.choice(JOINS))
    for name, keys in (("{inner}", ["key"]), ("{both}", ["x.key", "y.key"])):
        while name in query:
            query = query.replace(name, build_condition(generator, keys), 1)
    return query


def test_bounds_never_change_the_result_of_a_random_query() -> None:
    generator, database = random.Random(SEED), Database(256 << 20)
    complete, bounded = database.connect(), database.connect()
    rows = list(zip(KEYS, generator.sample(KEYS, len(KEYS)), strict=True))
    types = [SqlType.TEXT, SqlType.TEXT_ARRAY]
    for connection in (complete, bounded):
        connection.create_table("kv", [Column("key", SqlType.TEXT), Column("value", SqlType.TEXT)], temporary=True)
    complete.load("kv", rows)
    compared = 0
    for _ in range(QUERY_COUNT):
        text = build_query(generator)
        statement, values = parse(text), [generator.choice(PATTERNS), generator.sample(KEYS, 2)]
        bounds = find_bounds(statement.tree, values)
        if bounds.includes("any other key"):
            continue
        try:
            expected = Counter(complete.run(statement, values, types))
        except SqlError:
            # Some patterns end with their escape character.
            continue
        bounded.execute("DELETE FROM kv")
        bounded.load("kv", [row for row in rows if bounds.includes(row[0])])
        assert Counter(bounded.run(statement, values, types)) == expected, f"seed {SEED}: {text} with {values} read {bounds}"
        compared += 1
    database.close()
    assert compared > 50


@pytest.mark.parametrize(
    ("query", "keys", "prefixes"),
    [
        ("SELECT * FROM kv WHERE value = 'x' AND (KEY = $1)", ["p"], []),
        ("SELECT * FROM kv WHERE key IN ('a', $1::text) AND key LIKE 'a%'", ["a", "p"], []),
        ("SELECT * FROM kv WHERE key = ANY($2)", ["q", "r"], []),
        ("SELECT * FROM kv WHERE key LIKE 'my\\_app/_%'", [], ["my_app/"]),
        ("SELECT * FROM kv WHERE key LIKE $1 || '/%' OR key = 'a'", ["a"], ["p/"]),
        ("SELECT * FROM kv WHERE starts_with(key, 'a_')", [], ["a_"]),
        ("SELECT * FROM kv a JOIN kv b ON b.key LIKE 'b/%' WHERE a.key = 'a'", ["a"], ["b/"]),
        ("WITH kv AS (SELECT * FROM kv WHERE key = 'a') SELECT * FROM kv", ["a"], []),
    ],
)
def test_documented_conditions_give_narrow_bounds(query: str, keys: list[str], prefixes: list[str]) -> None:
    assert find_bounds(parse(query).tree, ["p", ["q", "r"]]) == Bounds(frozenset(keys), frozenset(prefixes))


@pytest.mark.parametrize("condition", ["key = 'a' OR flags = 1", "NOT key = 'a'", "key ILIKE 'a%'", "key = 1", "key = $9"])
def test_other_conditions_read_all_keys(condition: str) -> None:
    assert find_bounds(parse(f"SELECT * FROM kv WHERE {condition}").tree, []).prefixes == {""}
