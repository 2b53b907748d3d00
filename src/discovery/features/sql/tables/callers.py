"""Rows of the table `callers`. The absence of a row proves little, so each statement is told what the table covers."""

from http import HTTPStatus

from discovery.api_client.callers import PATH, describe_coverage
from discovery.api_client.client import Client

from ..errors import SqlError, State
from ..results import Row
from .definitions import CALLERS_TABLE, TABLES
from .reading import decode


def read_callers(client: Client) -> tuple[list[Row], str]:
    """Return the rows, and a warning with their period and the missing data. Raises `RequestError`, `SqlError`."""
    response = client.get(PATH, accept=(HTTPStatus.OK, HTTPStatus.NOT_FOUND))
    if response.status == HTTPStatus.NOT_FOUND:
        hint = "It needs callers { enabled = true } on all agents, and servers that have this feature."
        raise SqlError(State.OBJECT_NOT_IN_PREREQUISITE_STATE, "could not read the table callers: they are not recorded", hint)
    answer = decode(response.body, dict)
    # The rows that are cut off are those of the rare callers, which a search for unused services must not miss.
    if answer["Truncated"]:
        message = f"could not read the table callers: it has more than {len(answer['Callers'])} rows"
        raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, message, "Use the command `discovery callers` with a service or a node.")
    coverage = {"From": answer["From"], "Complete": answer["Complete"]}
    rows = TABLES[CALLERS_TABLE].to_rows(caller | coverage for caller in answer["Callers"])
    return list(rows), f"the table callers has only recorded lookups. {describe_coverage(answer)}"
