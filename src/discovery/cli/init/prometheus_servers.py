"""The addresses of the servers in `prometheus.yml`, which are all that `init` changes in this file of the operator.

The file must name the servers itself: Prometheus 2.42 cannot include jobs from another file, and no release can include the URLs
of `http_sd_configs`. The text is changed in place, so that the operator's comments and layout remain.
"""

import json
import re
from collections.abc import Sequence
from typing import Final

_TARGETS: Final = re.compile(r"(?m)^([ -]*targets: *)\[(.*)\]")
_SOURCE: Final = r"^(?P<indent> *)- url: [\"']?https://(?P<address>[^/\s]+)/v1/discovery/prometheus.*\n(?:(?P=indent) +\S.*\n)*"
_SOURCES: Final = re.compile(rf"(?m)(?:{_SOURCE})+")


def replace_servers(text: str, old: Sequence[str], new: Sequence[str]) -> str:
    """Return `text` with the addresses `new` instead of `old`, in each list of targets or URLs that has several or all of `old`.

    Other items of these lists remain. The URL of an added server gets the parameters and options of the first old one.
    """
    removed = set(old) - set(new)
    added = [address for address in new if address not in old]

    def is_affected(addresses: Sequence[str]) -> bool:
        # A job for one chosen server must not grow.
        return bool(removed or added) and len(set(addresses) & set(old)) >= max(1, min(2, len(old)))

    def replace_targets(found: re.Match[str]) -> str:
        targets = [item.strip(" \"'") for item in found[2].split(",") if item.strip()]
        if not is_affected(targets):
            return found[0]
        return found[1] + json.dumps([one for one in dict.fromkeys([*targets, *added]) if one not in removed])

    def replace_sources(found: re.Match[str]) -> str:
        sources = [(one["address"], one[0]) for one in re.finditer(_SOURCE, found[0], re.MULTILINE)]
        addresses = [address for address, _ in sources]
        if not is_affected(addresses):
            return found[0]
        first, model = next(source for source in sources if source[0] in old)
        sources += [(address, model.replace(first, address)) for address in added if address not in addresses]
        return "".join(source for address, source in sources if address not in removed)

    return _SOURCES.sub(replace_sources, _TARGETS.sub(replace_targets, text if text.endswith("\n") else f"{text}\n"))


def describe_remaining_steps(text: str, old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Return what the operator must change by hand in a result of `replace_servers`, because a list has another layout."""
    counts = {address: len(re.findall(rf"(?<![\w.-]){re.escape(address)}\b", text)) for address in (*old, *new)}
    usual = min((counts[one] for one in old if one in new), default=0)
    steps = [f"remove {address}" for address in old if address not in new and counts[address]]
    return steps + [f"add {address}" for address in new if counts[address] < max(1, usual)]
