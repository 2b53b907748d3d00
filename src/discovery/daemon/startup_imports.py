"""Import of the modules that every agent needs, in one pass.

Import statements search, read, lock and execute one module at a time. With more than 300 modules, a start is a tenth shorter
if all are read first and then executed in the order of their dependencies. The result is the same.

`scripts/list-startup-modules` writes the list. A module that is missing from it, or out of order, is imported as usual.
A listed module that no longer exists is skipped. So an outdated list only slows the start.

Source: Python documentation, importlib, "Importing a source file directly".
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

LIST_FILE: Final = Path(__file__).with_name("startup_modules.txt")


def import_startup_modules() -> None:
    """Import the modules in `LIST_FILE`. Call this before any thread starts, because it takes no import locks."""
    # A frozen program, such as the Linux archive, has a loader of its own.
    if __spec__ is not None and type(__spec__.loader) is SourceFileLoader:
        import_all(LIST_FILE.read_text().split(), str(Path(__file__).parents[2]))


def import_all(names: list[str], directory: str) -> None:
    """Import modules whose top package is in `directory`. They must not be packages. Raises what an import statement would."""
    found: list[tuple[ModuleType, CodeType]] = []
    for name in names:
        if name not in sys.modules:
            with suppress(FileNotFoundError):
                found.append(_read(name, directory))
    for module, code in found:
        package, _, attribute = module.__name__.rpartition(".")
        parent = sys.modules.get(package) or import_module(package)
        if module.__name__ not in sys.modules:
            _execute(module, code)
            setattr(parent, attribute, module)


def _read(name: str, directory: str) -> tuple[ModuleType, CodeType]:
    """Return an empty module and its code. Python's loader validates and writes the cached bytecode."""
    loader = SourceFileLoader(name, f"{directory}{os.sep}{name.replace('.', os.sep)}.py")
    spec = spec_from_file_location(name, loader.path, loader=loader, submodule_search_locations=None)
    code = loader.get_code(name)
    assert spec is not None
    assert code is not None
    return module_from_spec(spec), code


def _execute(module: ModuleType, code: CodeType) -> None:
    sys.modules[module.__name__] = module
    try:
        exec(code, vars(module))
    except BaseException:
        del sys.modules[module.__name__]
        raise
