"""Updates of `results.json`."""

import json
import re
from collections.abc import Mapping

from .charts import RESULTS


def replace_run(name: str, run: Mapping[str, object]) -> None:
    """Store a run under its name. Each figure gets one line, so that a diff shows which ones have changed."""
    results = json.loads(RESULTS.read_text(encoding="utf-8"))
    results["runs"][name] = run
    text = json.dumps(results, indent=2, ensure_ascii=False)
    text = re.sub(r'(?s)\{\s+"figure".*?\n +\}', lambda match: json.dumps(json.loads(match[0]), ensure_ascii=False), text)
    RESULTS.write_text(text + "\n", encoding="utf-8")
