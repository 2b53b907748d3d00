"""SQL on the cluster's data and its history: a port with PostgreSQL's protocol, and the command `discovery sql`."""

from typing import Final

from discovery.model.feature import Feature, Metric

CONNECTIONS: Final = Metric("sql.connections", "gauge", "Clients that are logged in to the SQL port")
REQUEST_DURATION: Final = Metric("sql.request", "duration", "Time to process the statements that a client sent together")
RESTARTS: Final = Metric("sql.restarts", "counter", "Unexpected ends of the SQL process")

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.ports.sql > 0,
    extra="sql",
    requires=("history",),
    keys=("ports.sql", "sql.", "tls.sql.", "addresses.sql"),
    cli={"sql": "Queries the catalog, keys, sessions, members and history with SQL"},
    metrics=(CONNECTIONS, REQUEST_DURATION, RESTARTS),
)
