"""Example queries of the documentation and the dashboard."""

import json
import re
from datetime import UTC, datetime, timedelta

from discovery.features.sql import pg_catalog
from discovery.features.sql.engine import Connection, Statement, parse_tree
from discovery.features.sql.types import Interval
from tests.framework.paths import ROOT

PAGE = dict(
    re.findall(r"^## (.*?)\n.*?```sql\n(.*?)```", (ROOT / "docs/advanced/sql-queries.md").read_text(), re.MULTILINE | re.DOTALL)
)
DASHBOARD = json.loads((ROOT / "monitoring/history-dashboard.json").read_text())
PANELS = {panel["title"]: panel["targets"][0]["rawSql"] for panel in DASHBOARD["panels"]}
[SERVICE_VARIABLE] = [variable for variable in DASHBOARD["templating"]["list"] if variable["name"] == "service"]
NOW = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)
STEP_SECONDS = 1800


def ago(minutes: int) -> datetime:
    return NOW - timedelta(minutes=minutes)


def lasting(minutes: int) -> Interval:
    return Interval(0, 0, minutes * 60_000_000)


def run(connection: Connection, text: str) -> list[tuple]:
    statement = Statement(pg_catalog.rewrite(parse_tree(text)))
    pg_catalog.install(connection, statement, list)
    return [tuple(row) for row in connection.run(statement)]


def expand_panel(title: str, services: str) -> str:
    """Return the query of a panel for the last three hours. Source of the macros: Grafana's documentation of the data source."""
    start, end = (f"'{time:%Y-%m-%dT%H:%M:%S}Z'" for time in (ago(180), NOW))
    text = PANELS[title]
    for macro, expansion in {
        "${service:sqlstring}": services,
        "$__timeFilter(time)": f"time BETWEEN {start} AND {end}",
        "$__timeFrom()": start,
        "$__timeTo()": end,
        "$__timeGroupAlias(time, $__interval, 0)": f'floor(extract(epoch from time)/{STEP_SECONDS})*{STEP_SECONDS} AS "time"',
        "$__interval_ms": str(STEP_SECONDS * 1000),
    }.items():
        text = text.replace(macro, expansion)
    return text
