"""Search for the decoders of all request bodies."""

import gc
from importlib import import_module
from pathlib import Path
from typing import Any

import discovery
from discovery.http.request.json_body import Decoder


def find_decoders() -> list[Decoder[Any]]:
    root = Path(discovery.__file__).parent
    for path in root.rglob("*.py"):
        if " Decoder(" in path.read_text():
            import_module(".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__"))
    return [item for item in gc.get_objects() if type(item) is Decoder]
