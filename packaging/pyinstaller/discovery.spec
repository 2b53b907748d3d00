"""PyInstaller's description of the folder that runs without Python. It is built from the installed wheel.

PyInstaller finds only import statements. It misses modules that are loaded by name or by a C extension. So the folder gets all modules
and data files of the wheel and of its direct dependencies.
"""

import gc
import sysconfig
from importlib import metadata
from inspect import getmodulename
from pathlib import Path

from packaging.requirements import Requirement
from PyInstaller.utils.hooks import collect_submodules, copy_metadata

DEVELOPMENT_MODULES = ["distutils", "doctest", "pdb", "PyInstaller", "pytest", "setuptools", "tkinter", "unittest"]
"""Not pydoc, which kubernetes-asyncio imports. A hook in the package of lark imports PyInstaller."""
AWS_SERVICES = {"ec2", "ecs", "sso", "sso-oidc", "sts"}
"""Those that cloud join and its credentials need. botocore describes about 400."""
BUILD_SUFFIXES = {".c", ".h", ".pxd", ".pxi", ".pyc", ".pyx"}


def list_files() -> list[metadata.PackagePath]:
    """Return the files in the packages of the wheel and of its direct dependencies."""
    requirements = map(Requirement, metadata.requires("discovery-agent"))
    names = ["discovery-agent", *(one.name for one in requirements if not one.marker or one.marker.evaluate({"extra": ""}))]
    files = [file for name in names for file in metadata.files(name)]
    return [file for file in files if file.parts[0].isidentifier() and file.suffix not in BUILD_SUFFIXES]


def is_needed(target: str) -> bool:
    """Return whether the directory gets a data file."""
    match Path(target).parts:
        case ("botocore", "data", service, _, *_):
            return service in AWS_SERVICES
    return True


# The analysis creates millions of syntax tree nodes, which the collector would visit again and again.
gc.disable()

# Of the extra `mesh`, the directory gets only the imported messages. Protobuf loads its implementation by name.
modules = ["bcrypt", "google._upb._message", *collect_submodules("google.protobuf.internal")]
# sqlglot loads its dialects by name, and DuckDB's C extension imports modules of its package and of Python.
modules += collect_submodules("sqlglot") + collect_submodules("duckdb", lambda name: "experimental" not in name)
modules += ["datetime", "decimal", "inspect", "uuid", "zoneinfo"]
# The metadata contains the licenses of the libraries.
data_files = copy_metadata("discovery-agent", recursive=True)
for name in ("bcrypt", "botocore", "jmespath", "kubernetes-asyncio", "python-dateutil", "six", "urllib3", "xds-protos"):
    data_files += copy_metadata(name)
for name in ("duckdb", "hvac", "sqlglot"):
    data_files += copy_metadata(name, recursive=True)
data_files += [(str(file), "python-license") for file in Path(sysconfig.get_path("stdlib")).glob("LICENSE.txt")]
for file in list_files():
    if module := getmodulename(file.name):
        modules.append(".".join([*file.parent.parts, module]).removesuffix(".__init__"))
    else:
        data_files.append((str(file.locate()), str(file.parent)))

analysis = Analysis(
    ["entry_point.py"],
    hiddenimports=modules,
    datas=data_files,
    # The program does not use readline, whose library has the GPL.
    excludes=[*DEVELOPMENT_MODULES, "readline"],
    # Tracebacks show source lines, and the parser generator of pyhcl reads the source of its grammar.
    module_collection_mode={"discovery": "pyz+py", "hcl": "pyz+py"},
)
# Services and containers often have no locale. Names of files and arguments are then still UTF-8.
options = [("X utf8", None, "OPTION")]
program = EXE(PYZ(analysis.pure), analysis.scripts, options, exclude_binaries=True, name="discovery")
COLLECT(program, analysis.binaries, [entry for entry in analysis.datas if is_needed(entry[0])], name="discovery")
