"""Program that uses one tool in the environment of `tools.lock`, and prints what it has read.

python tools.py TOOL URI TEXT...
"""

import sys


def read_with_polars(uri: str, query: str) -> None:
    import polars

    frame = polars.read_database_uri(query, uri)
    print(frame.schema, frame.rows())


def read_with_adbc(uri: str, query: str) -> None:
    from adbc_driver_postgresql import dbapi

    with dbapi.connect(uri) as connection, connection.cursor() as cursor:
        cursor.execute(query)
        table = cursor.fetch_arrow_table()
        print(table.schema, table.to_pylist())
        cursor.execute("SELECT $1 + 1 AS n", [1])
        print(cursor.fetchall(), connection.adbc_get_table_schema("instances"))


def complete_with_pgcli(uri: str, *texts: str) -> None:
    from pgcli.main import PGCli

    program = PGCli()
    program.connect_uri(uri)
    program.refresh_completions()
    program.completion_refresher._completer_thread.join()
    for text in texts:
        print(*(each.text for each in program.get_completions(text, len(text))))


if __name__ == "__main__":
    if sys.argv[1] == "pgcli":
        complete_with_pgcli(*sys.argv[2:])
    else:
        {"polars": read_with_polars, "adbc": read_with_adbc}[sys.argv[1]](*sys.argv[2:])
