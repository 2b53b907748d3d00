"""Combination of the first modules of the web interface. The tests in `tests/features/ui/` run the result in a browser."""

from discovery.features.ui.modules import COMBINED, combine_first_modules

FILES = {
    "main.js": b'import { b } from "./core/b.js";\nimport { a } from "./core/a.js";\nstart(a, b);\n',
    "core/a.js": b'import { h } from "../vendor/h.js";\nexport const a = h;\n',
    "core/b.js": b'import {\na,\n} from "./a.js";\nexport const b = a;\n',
    "pages/c.js": b'import { a } from "../core/a.js";\nimport { d } from "./d.js";\n',
    "pages/d.js": b"export const d = 1;\n",
    "vendor/h.js": b"export const h = 1;\n",
    "style.css": b"a {}\n",
}


def test_first_modules_are_combined_once_after_their_imports() -> None:
    assert combine_first_modules(FILES)[COMBINED] == (
        b'// core/a.js\nimport { h } from "../vendor/h.js";\nexport const a = h;\n'
        b"// core/b.js\n\n\n\nexport const b = a;\n"
        b"// main.js\n\n\nstart(a, b);\n"
    )


def test_other_modules_share_the_combined_one() -> None:
    result = combine_first_modules(FILES)
    del result[COMBINED]
    assert result.pop("pages/c.js") == b'import { a } from "../core/combined.js";\nimport { d } from "./d.js";\n'
    assert result == {name: FILES[name] for name in ("pages/d.js", "vendor/h.js", "style.css")}
