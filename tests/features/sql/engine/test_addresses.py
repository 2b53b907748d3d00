"""Addresses and networks give the results and errors of PostgreSQL."""

from typing import Any

import psycopg
import pytest

from discovery.features.sql.engine import Connection

from .reference import ask_engine, ask_postgres

VALID = """10.0.1.7 10.0.1.0/24 10.0.1.7/24 10.0.0.0/8 10.0.1.128/25 10.0.2.1 9.255.255.255 0.0.0.0/0 010.0.01.7/032 10.1/16 10/15
1.2.3.4. :: ::/0 ::1 ::2 ::1:0 ::1.2.3.4 ::ffff:10.0.1.7 ::FFFF:0:0/96 2001:db8::/32 2001:DB8:0:0:1:0:0:1 2001:db8::1/64
1:0:0:2:0:0:0:3 1:2:3:4:5:6:7:8 1:2:3:4:5:6:7:: ::2:3:4:5:6:7:8 1:2:3:4:5:6:1.2.3.4 10:0:0:100:: a00:107::/32"""
INVALID = """db.example abcd 10.1 10/16 1.2.3.256 1.2.3.4/33 1.2.3.4/999 1.2.3.4/ 1.2.3.4.5 1.2.3.4:80 [::1] fe80::1%eth0
::1/129 ::1/064 1::2::3 1:2:3:4:5:6:7 1:2:3:4:5:6:7:8:9 1:2:3:4::5:6:7:8 12345:: ::1.2.3.256 ::01.2.3.4 :1
1:2:3:4:5:6:7:1.2.3.4"""
ADDRESSES = f"WITH t AS (SELECT x, x::inet AS a FROM unnest('{{{','.join(VALID.split())},NULL}}'::text[]) x)"


@pytest.mark.parametrize(
    "query",
    [
        f"{ADDRESSES} SELECT x, a, a::text, concat(a), 'at ' || a, to_json(a), ARRAY[a]::text FROM t",
        f"{ADDRESSES} SELECT t.x, u.x, t.a << u.a, t.a >> u.a, t.a < u.a, t.a = u.a FROM t, t u",
        f"{ADDRESSES} SELECT a, count(*) FROM t GROUP BY a ORDER BY a",
        f"{ADDRESSES} SELECT min(a), max(a), count(DISTINCT a) FROM t",
        f"{ADDRESSES} SELECT x, a << ANY (ARRAY['10.0.1.0/24', '::/0']::inet[]), a << ALL ('{{10/8,10.0.1/24}}') FROM t",
        f"{ADDRESSES} SELECT x, a << '10.0.0.0/8'::cidr, inet '10.0.0.0/16' >> a, a IN ('::1', '10.0.1.7') FROM t",
        "SELECT " + ", ".join(f"'{text}'::inet" for text in VALID.split()),
        "SELECT name FROM nodes WHERE address::inet << '10.0.1.0/24' AND NOT address::inet << '10.0.1.0/29'",
        "SELECT address::cidr, address::cidr::text, address::cidr = address::inet FROM nodes",
        "SELECT (address || '/8')::cidr FROM nodes",
        "SELECT '10.0.0.1/8'::cidr",
        "SELECT name FROM nodes WHERE address << '10.0.1.0/24'",
        "SELECT x FROM unnest(ARRAY['db', '10.0.1.1', '::1']) x WHERE CASE WHEN x ~ '^[0-9.]+$|:' THEN x::inet << '10/8' END",
    ],
    ids=lambda query: query.removeprefix(ADDRESSES)[:60],
)
def test_query_on_addresses_equals_postgres(engine: Connection, reference: psycopg.Connection[Any], query: str) -> None:
    assert ask_engine(engine, query) == ask_postgres(reference, query)


def test_text_that_is_no_address_is_an_error(engine: Connection, reference: psycopg.Connection[Any]) -> None:
    for text in ("", " 1.2.3.4", *INVALID.split()):
        for query in (f"SELECT '{text}'::inet", f"SELECT x::inet FROM unnest(ARRAY['{text}']) x"):
            assert ask_engine(engine, query) == ask_postgres(reference, query) == "22P02", query
