"""OpenAPI description: it is complete, valid and consistent with the routes."""

import json
import re
from typing import Any

import pytest
import schemathesis
from schemathesis.core.result import Ok

from discovery.http.openapi.document import build_document
from discovery.http.openapi.operation import documented
from discovery.http.request.context import RequestContext
from discovery.http.request.parameters import PARAMETERS
from discovery.http.response.reply import Reply
from tests.unit.http.conftest import ROUTES, ApiHarness

DOCUMENT: Any = build_document(ROUTES)
OPERATIONS = [(path, method) for path, methods in DOCUMENT["paths"].items() for method in methods]


def test_document_describes_every_route() -> None:
    served = {(route.path, method.lower()) for route in ROUTES for method in route.methods if method != "OPTIONS"}
    described = {(path.partition("{")[0], method) for path, method in OPERATIONS}
    assert described == served


def test_moving_a_module_renames_no_type() -> None:
    """Generated clients use these names. If a type has moved, declare its name in `type_names`."""
    rows = ("CatalogChange", "CheckTransition", "HealthPeriod", "HistoryGap", "KeyVersion", "ObjectChange")
    assert {name for name in DOCUMENT["components"]["schemas"] if "." in name} == {
        *(f"HistoryPage_list_discovery.features.history.schema.{name}__" for name in rows),
        *(f"discovery.model.records.{name}" for name in ("AccessLogs", "EnvoyExtension", "FailoverTarget")),
        "discovery.config_entries.defaults.AccessLogs",
        "discovery.config_entries.defaults.EnvoyExtension",
        "discovery.config_entries.routing.FailoverTarget",
    }


def test_schema_references_are_valid() -> None:
    names = set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(DOCUMENT)))
    assert names == set(DOCUMENT["components"]["schemas"])


def test_operation_ids_are_unique() -> None:
    ids = [DOCUMENT["paths"][path][method]["operationId"] for path, method in OPERATIONS]
    assert len(set(ids)) == len(ids)


def test_every_described_parameter_is_used() -> None:
    used = {
        parameter["name"]
        for path, method in OPERATIONS
        for parameter in DOCUMENT["paths"][path][method]["parameters"]
        if parameter["in"] == "query"
    }
    assert used == {parameter.name or name for name, parameter in PARAMETERS.items()}


def test_undeclared_parameter_is_rejected_at_import() -> None:
    async def handle(context: RequestContext) -> Reply:
        raise NotImplementedError

    with pytest.raises(ValueError, match=r"\['pasing'\]: add them to PARAMETERS"):
        documented("Lists nothing.", params=("dc", "pasing"))(handle)


def test_schemathesis_accepts_document() -> None:
    schema = schemathesis.openapi.from_dict(DOCUMENT)
    assert sum(isinstance(result, Ok) for result in schema.get_all_operations()) == len(OPERATIONS)


async def test_document_is_served(api: ApiHarness) -> None:
    response = await api.get("/v1/openapi.json")
    assert response.headers["Content-Type"] == "application/json"
    assert response.json() == json.loads(json.dumps(DOCUMENT))


@pytest.mark.parametrize(
    ("path", "method", "body", "reply"),
    [
        ("/v1/catalog/register", "put", {"$ref": "#/components/schemas/RegisterRequest"}, {"type": "boolean"}),
        ("/v1/health/service/{service}", "get", None, {"$ref": "#/components/schemas/CheckServiceNode"}),
        ("/v1/kv/{key}", "put", {}, {"type": "boolean"}),
    ],
)
def test_body_schemas_refer_to_model_types(path: str, method: str, body: Any, reply: Any) -> None:
    operation = DOCUMENT["paths"][path][method]
    reply_schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
    assert reply_schema in (reply, {"type": "array", "items": reply})
    request_content = operation.get("requestBody", {}).get("content", {})
    assert [media_type.get("schema", {}) for media_type in request_content.values()] == ([] if body is None else [body])
