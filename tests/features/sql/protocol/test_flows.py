"""Exchanges of messages, compared with those of a real PostgreSQL. Only the texts of errors may differ."""

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.framework.features.sql.agents import SQL_PORT, SqlAgent

from .wire import FIVE, FLUSH, SYNC, WRONG, bind, close, converse, describe, encode, execute, parse, query, run

ONE = "SELECT 1 AS a"
CURSOR = query("BEGIN") + parse(FIVE, "s") + bind(statement="s", portal="p") + execute("p", 2) + SYNC
FLOWS = {
    "empty queries": query("") + query(" ; -- comment") + parse("") + describe("S") + bind() + describe("P") + execute() + SYNC,
    "several statements": query(f"{ONE}; SELECT 'a;b'::text AS b; {WRONG}; {ONE}"),
    "several statements in Parse": parse(f"{ONE}; {ONE}") + SYNC,
    "parameter in a simple query": query("SELECT $1::int"),
    "invalid text": encode(b"Q", b"SELECT '\xff'\0") + query(ONE),
    "truncated message": encode(b"P", b"name") + run(ONE) + SYNC + encode(b"D", b"X\0") + SYNC,
    "discarding until Sync": run(ONE) + run(WRONG) + query(ONE) + FLUSH + close("Ss") + SYNC + run(ONE) + SYNC,
    "failed transaction": query("BEGIN") + run(WRONG) + SYNC + run(ONE) + SYNC + query(ONE) + run("COMMIT") + SYNC,
    "descriptions": parse("SELECT $1 AS a, $2::int8 AS b, $3::text AS c", "s", [23, 705, 1043])
    + describe("Ss")
    + bind(b"\0\0\0\7", b"8", None, statement="s", formats=[1, 0, 0], results=[0, 1, 0])
    + describe("P")
    + execute()
    + SYNC,
    "unused parameter": parse(ONE, types=[23]) + describe("S") + bind(b"1") + execute() + SYNC,
    "invalid parameters": parse("SELECT $1 AS a", types=[23])
    + SYNC.join([bind(), bind(b"x"), bind(b"1", formats=[0, 0]), bind(b"1", formats=[2]), bind(b"1", results=[0, 0]), b""]),
    "unknown names": SYNC.join(
        [bind(statement="s"), describe("Ss"), describe("Pp"), execute("p"), close("Ss") + close("Pp"), b""]
    ),
    "duplicate names": parse(ONE, "s") * 2 + SYNC + bind(statement="s", portal="p") * 2 + SYNC,
    "lifetime of the unnamed statement": parse(ONE) + SYNC + bind() + SYNC + query(ONE) + bind() + SYNC,
    "failed Parse of the unnamed statement": parse(ONE) + parse(WRONG) + SYNC + bind() + SYNC,
    "row limits": parse(FIVE) + bind() + execute("", 3) * 3 + bind() + execute("", 5) * 2 + SYNC + execute() + SYNC,
    "command executed twice": run("SET application_name = ''") + execute() + SYNC,
    "portal until COMMIT": CURSOR + query(ONE) + execute("p", 1) + run("COMMIT") + execute("p") + SYNC,
    "portal until COMMIT AND CHAIN": CURSOR + query("COMMIT AND CHAIN") + execute("p") + SYNC,
    "portal after ROLLBACK TO": CURSOR + query("SAVEPOINT a; ROLLBACK TO a") + execute("p") + SYNC,
    "portal in a failed transaction": CURSOR + query(WRONG) + execute("p") + SYNC,
    "portal after its statement": CURSOR + close("Ss") + execute("p", 1) + close("Pp") + execute("p") + SYNC,
    "CLOSE ALL": CURSOR + query("CLOSE ALL") + execute("p") + SYNC,
    "DEALLOCATE": parse(ONE, "s") + SYNC + query("DEALLOCATE S") * 2 + bind(statement="s") + SYNC,
    "DEALLOCATE ALL": parse(ONE, "s") + run("DEALLOCATE ALL") + SYNC + bind(statement="s") + SYNC,
    "DISCARD ALL": parse(ONE, "s") + SYNC + query("DISCARD ALL") + bind(statement="s") + SYNC,
    "reported settings": query("BEGIN; SET application_name = 'a'")
    + query("ROLLBACK")
    + query(f"SET application_name = b; {WRONG}"),
}


@pytest.mark.parametrize("name", FLOWS)
def test_responses_equal_those_of_postgresql(sql_agent: SqlAgent, postgres: str, name: str) -> None:
    expected = converse("127.0.0.1", int(str(conninfo_to_dict(postgres)["port"])), "postgres", FLOWS[name])
    assert converse(sql_agent.address, SQL_PORT, "discovery", FLOWS[name]) == expected
