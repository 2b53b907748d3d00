"""SQL on the cluster's data and its history: a port with PostgreSQL's protocol, and the command `discovery sql`."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.ports.sql > 0,
    extra="sql",
    validated_keys=("ports.sql", "sql."),
    cli={"sql": "Queries the catalog, keys, sessions, members and history with SQL"},
)
