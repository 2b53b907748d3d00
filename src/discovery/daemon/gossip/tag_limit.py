"""Fitting of an agent's gossip tags into their 512 bytes, together with the tags that it sets while it runs."""

from typing import Final

from discovery.config.options import Options
from discovery.daemon.errors import StartFailed
from discovery.daemon.monitors.client_problems import PROBLEMS, SERVER_PROBLEMS
from discovery.daemon.settings import gossip_tags
from discovery.gossip.serf import MAX_CLUSTER_BYTES, MEMBER_OF_TAG
from discovery.gossip.serf_messages import MAX_META_BYTES, measure_tags
from discovery.model.feature import Schema
from discovery.model.server_members import (
    ADDRESS_PROOF_TAG,
    CAPABILITIES_TAG,
    CLUSTER_TAG,
    GROUPED_CAPABILITIES,
    PROBLEMS_TAG,
    START_TAG,
    SYNCED_TAG,
)

_MAX_INDEX_DIGITS: Final = len(str(2**64))


def reserve_later_tags(schema: Schema, options: Options) -> dict[str, str]:
    """Return the largest set of tags that this agent can add in the LAN pool after its start, with values of full length."""
    # `RESTART_TAG` replaces this tag, and is smaller.
    lengths = {SYNCED_TAG: _MAX_INDEX_DIGITS}
    # A server replaces `MEMBER_OF_TAG` with `CLUSTER_TAG`, which is larger only together with the proof.
    if options.server and options.derived.requires_address_proofs:
        lengths |= {CLUSTER_TAG: 16, ADDRESS_PROOF_TAG: 32}
    else:
        lengths[MEMBER_OF_TAG] = MAX_CLUSTER_BYTES
    if options.server:
        lengths |= {feature.client_tag: 1 for feature in schema.features if feature.client_tag}
    lengths[PROBLEMS_TAG] = len(" ".join(SERVER_PROBLEMS if options.server else PROBLEMS))
    if options.callers.enabled:
        lengths["callers"] = 2 if options.server else 24
    return {name: "0" * length for name, length in lengths.items()}


def list_allowed_problems(schema: Schema, options: Options, node_id: str) -> tuple[str, ...]:
    """Return the problems that this agent may announce, which are none if its tags have no space for them."""
    later = reserve_later_tags(schema, options)
    if measure_tags(fit_tags(gossip_tags(schema, options, node_id), later) | later) > MAX_META_BYTES:
        return ()
    return SERVER_PROBLEMS if options.server else PROBLEMS


def fit_tags(tags: dict[str, str], later: dict[str, str]) -> dict[str, str]:
    """Return `tags` in a form that leaves space for `later`. Raises `StartFailed`.

    If they are too large, the names of `GROUPED_CAPABILITIES` replace their members, and if necessary `START_TAG` is left out.
    Before that, a server gives up the space for `PROBLEMS_TAG`, which only causes warnings.
    """
    if measure_tags(tags | later) <= MAX_META_BYTES:
        return tags
    grouped = {name for members in GROUPED_CAPABILITIES.values() for name in members}
    names = [name for name in tags[CAPABILITIES_TAG].split() if name not in grouped]
    tags = tags | {CAPABILITIES_TAG: " ".join([*names, *GROUPED_CAPABILITIES])}
    if tags["role"] == "consul":
        later = {name: value for name, value in later.items() if name != PROBLEMS_TAG}
    if measure_tags(tags | later) > MAX_META_BYTES:
        tags.pop(START_TAG, None)
    size = measure_tags(tags | later)
    if size <= MAX_META_BYTES:
        return tags
    raise StartFailed(
        f"the gossip tags of this agent need up to {size} bytes, expected at most {MAX_META_BYTES}: "
        f"shorten datacenter by {size - MAX_META_BYTES} characters, or disable a setting that adds a tag, "
        "such as callers.enabled, enable_external_checks or ports.grpc"
    )
