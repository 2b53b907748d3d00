"""The OpenAPI document, and the descriptions of the fields of its types."""

import re
from functools import cache
from typing import Any

from discovery.__main__ import load_schema
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes

from .descriptions import Problems, load_descriptions, require_description

type JsonObject = dict[str, Any]

_FILE = "fields.yml"
_ANY_TYPE = "Any type"
_TYPE_REFERENCE = re.compile(r"#/components/schemas/([\w.]+)")


@cache
def load_document() -> JsonObject:
    return build_document(list_routes(load_schema()))


def get_fields(type_name: str) -> JsonObject:
    """Return the schema of each field of a type, by its name."""
    fields: JsonObject = load_document()["components"]["schemas"][type_name].get("properties", {})
    return fields


def list_referenced_types(value: JsonObject) -> list[str]:
    """Return the names of the types that a part of the document refers to directly."""
    return _TYPE_REFERENCE.findall(str(value))


def shorten_type_name(type_name: str) -> str:
    """Remove the module or the type argument that the document adds to an ambiguous name."""
    return type_name.partition("_list_")[0].rpartition(".")[2]


class FieldDescriptions:
    """Descriptions of fields. One in a section that names the type takes precedence over one in the section for any type."""

    def __init__(self, problems: Problems) -> None:
        self._problems = problems
        self._sections = load_descriptions(_FILE)
        self._used: set[tuple[str, str]] = set()

    def describe(self, type_name: str, field: str) -> str:
        name = shorten_type_name(type_name)
        titles = [*(title for title in self._sections if name in title.split(", ")), _ANY_TYPE]
        title = next((title for title in titles if field in self._sections[title]), _ANY_TYPE)
        self._used.add((title, field))
        return require_description(self._sections[title].get(field, ""), f"descriptions/{_FILE}: {name}.{field}", self._problems)

    def report_unused(self) -> None:
        """Report the types that do not exist, and the descriptions that `describe` has never returned."""
        known = {_ANY_TYPE, *map(shorten_type_name, load_document()["components"]["schemas"])}
        for title, fields in self._sections.items():
            unused = [name for name in title.split(", ") if name not in known]
            unused += (f"{field} in {title!r}" for field in fields if (title, field) not in self._used)
            self._problems += (f"descriptions/{_FILE}: remove {item}, which no longer exists." for item in unused)
