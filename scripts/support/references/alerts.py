"""One section for each Prometheus alert, from the rule files in `monitoring/`."""

from collections.abc import Iterator

import yaml

from .descriptions import REFERENCE, Problems, match_topics, require_description
from .markup import Part


def generate(problems: Problems) -> Iterator[Part]:
    yield Part("alerts.md", "alerts", _format_topics(problems))


def _format_topics(problems: Problems) -> Iterator[str]:
    files = sorted((REFERENCE.parents[1] / "monitoring").glob("*-alerts.yml"))
    groups = (group for file in files for group in yaml.safe_load(file.read_bytes())["groups"])
    rules = {rule["alert"]: rule for group in groups for rule in group["rules"]}
    for title, alerts in match_topics("alerts.yml", rules, problems).items():
        yield f"## {title}"
        for name, texts in alerts.items():
            rule = rules[name]
            meaning, action = (
                require_description(texts.get(key, ""), f"The {key} of {name}", problems) for key in ("meaning", "action")
            )
            delay = f"once the condition has held for `{rule['for']}`" if "for" in rule else "immediately"
            yield f"### `{name}`"
            yield meaning
            yield f"- **What to do:** {action}\n- **Severity:** `{rule['labels']['severity']}`\n- **Fires:** {delay}"
            if "warning" in texts:
                yield f"> [!WARNING]\n> {texts['warning']}"
