"""Description files, and the checks that every item has a description of its own."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import yaml

REFERENCE = Path(__file__).parents[3] / "docs/reference"

type Problems = list[str]
"""Messages about missing and obsolete descriptions. Generators append to it and continue, so that one run reports them all."""

_POINTER_TO_CONSUL = re.compile(r"(?i)\b(?:(?:works |the )?(?:same )?(?:as|like)(?: in)?|see) Consul\b")


def load_descriptions(name: str) -> dict[str, dict[str, Any]]:
    """Return the sections of a description file. All scalars are strings."""
    sections: dict[str, dict[str, Any]] = yaml.load((REFERENCE / "descriptions" / name).read_bytes(), yaml.BaseLoader)
    return sections


def require_description(text: str, item: str, problems: Problems) -> str:
    """Return `text` on one line. Report a problem if it is empty, or says no more than "as in Consul"."""
    if not re.search(r"\w", _POINTER_TO_CONSUL.sub("", text)):
        problems.append(f"{item} needs a description of its own.")
    return " ".join(text.split())


def match_topics(name: str, items: Collection[str], problems: Problems) -> Mapping[str, Mapping[str, Any]]:
    """Return the descriptions of `items` in the file `name`, by topic. Report missing and obsolete descriptions."""
    topics = load_descriptions(name)
    described = [item for topic in topics.values() for item in topic]
    problems += (f"descriptions/{name}: add a description of {item}." for item in items if item not in described)
    problems += (f"descriptions/{name}: remove {item}, which no longer exists." for item in described if item not in items)
    return {title: {item: text for item, text in topic.items() if item in items} for title, topic in topics.items()}


def split_default(description: str) -> tuple[str, str]:
    """Split a description that may end with "Defaults to X." into the text before that, and X."""
    meaning, _, default = description.partition(" Defaults to ")
    return meaning, default.removesuffix(".")
