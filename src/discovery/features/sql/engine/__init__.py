"""Execution of PostgreSQL's statements by DuckDB.

sqlglot parses a statement. The translation then resolves each name and type by PostgreSQL's rules, and writes DuckDB's SQL
from its own templates. No name from the client reaches DuckDB, and a construct without a template gives an error.
"""

from .database import Connection, Database
from .parsing import Statement, parse, parse_tree

__all__ = ["Connection", "Database", "Statement", "parse", "parse_tree"]
