"""Overrides: an operator's changes to the weight and tags of an instance, which its agent applies on top of the definition.

An overridden instance has the metadata key `OVERRIDE_KEY`, whose value is the override as flags of `services set`. Servers of
every release and of Consul store metadata unchanged, so everything that shows an instance also shows its override.
"""

import shlex
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.syntax.field_names import always, new_list

from .records import DEFAULT_WEIGHTS, NodeService, Record, Weights

OVERRIDE_KEY: Final = "discovery-override"
_ADD: Final = "-add-tag"
_REMOVE: Final = "-remove-tag"


class ServiceOverride(Record, frozen=True, kw_only=True):
    """Change of an instance's weight and tags. It is added to the instance's earlier override, unless `reset` is set."""

    weight: int | None = None
    add_tags: list[str] = always(new_list)
    remove_tags: list[str] = always(new_list)
    reset: bool = False


NO_OVERRIDE: Final = ServiceOverride()


def combine(earlier: ServiceOverride, change: ServiceOverride) -> ServiceOverride:
    """Return the override that results from `change`. The latest word on each tag counts, whatever its letter case."""
    earlier = NO_OVERRIDE if change.reset else earlier
    tags: dict[str, tuple[str, bool]] = {}
    for each in (earlier, change):
        tags |= {fold(tag): (tag, True) for tag in each.add_tags} | {fold(tag): (tag, False) for tag in each.remove_tags}
    return ServiceOverride(
        weight=earlier.weight if change.weight is None else change.weight,
        add_tags=[tag for tag, is_added in tags.values() if is_added],
        remove_tags=[tag for tag, is_added in tags.values() if not is_added],
    )


def format_override(override: ServiceOverride) -> str:
    weight = [] if override.weight is None else [f"-weight={override.weight}"]
    tags = [*(f"{_ADD}={tag}" for tag in override.add_tags), *(f"{_REMOVE}={tag}" for tag in override.remove_tags)]
    return shlex.join(weight + tags)


def get_override_text(service: NodeService) -> str:
    return (service.meta or {}).get(OVERRIDE_KEY, "")


def apply_override(service: NodeService, override: ServiceOverride) -> NodeService:
    removed = set(map(fold, override.remove_tags))
    present = set(map(fold, service.tags))
    tags = [tag for tag in service.tags if fold(tag) not in removed]
    tags += (tag for tag in override.add_tags if fold(tag) not in present)
    weights = service.weights or DEFAULT_WEIGHTS
    if override.weight is not None:
        # A warning must not raise the instance's share.
        weights = Weights(passing=override.weight, warning=min(weights.warning, override.weight))
    return replace(service, tags=tags, weights=weights, meta=(service.meta or {}) | {OVERRIDE_KEY: format_override(override)})


def find_adopted_tags(remote: NodeService, own: list[str], override: ServiceOverride) -> list[str]:
    """Return the tags that an instance with `enable_tag_override` takes from its copy in the catalog, in place of `own`.

    Tags that an override names stay as they are in `own`. Otherwise they would become part of the instance, and outlast a reset.
    The copy may still have an earlier override than the agent's `override`.
    """
    named = set(map(fold, override.add_tags + override.remove_tags))
    # Another application may have written any text.
    with suppress(ValueError):
        flags = (word.partition("=") for word in shlex.split(get_override_text(remote)))
        named.update(fold(value) for flag, _, value in flags if flag in (_ADD, _REMOVE))
    others = [tag for tag in remote.tags if fold(tag) not in named]
    if others == [tag for tag in own if fold(tag) not in named]:
        return own
    return others + [tag for tag in own if fold(tag) in named]
