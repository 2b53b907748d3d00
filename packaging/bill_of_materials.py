"""Writer of the bill of materials of the Linux archive and the packages, in the format CycloneDX.

    bill_of_materials.py WORK_FOLDER OUTPUT_FILE

scripts/release runs it in the environment of PyInstaller. The lists in PyInstaller's work directory name the origin of each
collected file, which the finished directory does not show. A file of unknown origin fails the build.
"""

import ast
import json
import os
import platform
import pyexpat
import subprocess
import sys
import sysconfig
import uuid
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

import uvloop.loop
import yaml._yaml
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL

PROJECT = Path(__file__).resolve().parents[1]
AGENT = metadata.distribution("discovery-agent")
PRODUCTS = {"expat": "libexpat_project:libexpat", "libuv": "libuv:libuv", "libyaml": "pyyaml:libyaml"}
"""Vendor and product in the vulnerability database, for software outside a registry. By default, both are the name."""

Component = dict[str, object]


def describe(url: PackageURL, description: str) -> Component:
    name = f"{url.namespace}/{url.name}" if url.type == "npm" and url.namespace else url.name
    component: Component = {"type": "library", "name": name, "version": url.version, "description": description}
    if url.type == "generic":
        component["cpe"] = f"cpe:2.3:a:{PRODUCTS.get(name, f'{name}:{name}')}:{url.version}:*:*:*:*:*:*:*"
    return component | {"purl": str(url), "bom-ref": str(url)}


def describe_generic(name: str, version: str, description: str) -> Component:
    return describe(PackageURL("generic", name=name, version=version), description)


def list_sources(work: Path) -> Iterator[Path]:
    """Yield the original of each file in the directory and each module in the program, unless PyInstaller generates it."""
    for table, position in (("COLLECT", 0), ("PYZ", 1), ("PKG", 2)):
        for _, source, _ in ast.literal_eval((work / f"{table}-00.toc").read_text())[position]:
            # Options, links and namespace packages have no original.
            if source and os.path.isabs(source) and not Path(source).resolve().is_relative_to(work):
                yield Path(source)


def describe_distribution(distribution: metadata.Distribution) -> Iterator[Component]:
    """Yield a distribution, and the libraries that are compiled into it if it lists them (PEP 770) or reports their version."""
    url = PackageURL("pypi", name=distribution.name, version=distribution.version)
    inside = f"Compiled into {distribution.name}"
    if distribution.name != AGENT.name:
        yield describe(url, "Python distribution")
    for file in distribution.files or ():
        if file.match("*.dist-info/sboms/*.json"):
            for part in json.loads(file.read_text()).get("components", ()):
                if "purl" in part and part.get("scope") != "excluded":
                    yield describe(PackageURL.from_string(part["purl"].partition("?")[0]), inside)
    if distribution.name.lower() == "uvloop":
        # The type stubs of uvloop lack this function. It returns major, minor and patch, one in each byte.
        numbers = uvloop.loop.libuv_get_version().to_bytes(3)  # type: ignore[attr-defined]
        yield describe_generic("libuv", ".".join(map(str, numbers)), inside)
    if distribution.name.lower() == "pyyaml":
        yield describe_generic("libyaml", yaml._yaml.get_version_string(), inside)


def find_debian_package(library: Path) -> str:
    # dpkg knows a file only by the path in its package, which may begin with /lib instead of /usr/lib.
    real = str(library.resolve())
    command = ["dpkg-query", "--search", real, real.removeprefix("/usr")]
    if not (found := subprocess.run(command, capture_output=True, text=True, check=False).stdout):
        sys.exit(
            f"{library} is not part of Python, a Python distribution or a Debian package. Use a Python that is built for Debian."
        )
    return found.splitlines()[-1].partition(": ")[0]


def describe_debian_package(package: str, files: list[str]) -> Component:
    """Return a package with its distribution and its source package, by which scanners find Debian's advisories."""
    command = ["dpkg-query", "--show", "--showformat=${Package} ${Version} ${Architecture} ${source:Package} ${source:Version}"]
    name, version, architecture, source, source_version = subprocess.check_output([*command, package], text=True).split()
    system = platform.freedesktop_os_release()
    qualifiers = {"arch": architecture, "distro": f"{system['ID']}-{system.get('VERSION_ID', 'unstable')}"}
    qualifiers["upstream"] = source if source_version == version else f"{source}@{source_version}"
    component = describe(PackageURL("deb", system["ID"], name, version, qualifiers), f"Shared library of {source}")
    return component | {"evidence": {"occurrences": [{"location": f"_internal/{file}"} for file in sorted(files)]}}


def describe_web_libraries() -> Iterator[Component]:
    """Yield the packages that scripts/support/vendor-ui has copied, each with a file NAME-license.txt."""
    locked = json.loads((PROJECT / "scripts/support/ui-packages/package-lock.json").read_text())["packages"]
    for file in AGENT.files or ():
        if file.match("static/*/*-license.txt"):
            [name] = [
                name for name in locked[""]["dependencies"] if name.split("/")[-1] == file.name.removesuffix("-license.txt")
            ]
            scope, _, base = name.rpartition("/")
            yield describe(PackageURL("npm", scope, base, locked[f"node_modules/{name}"]["version"]), "Part of the web UI")


def describe_contents(work: Path) -> Iterator[Component]:
    installed = metadata.distributions(path=[sysconfig.get_path("purelib")])
    owners = {os.path.realpath(file.locate()): one for one in installed for file in one.files or ()}
    standard_library = Path(sysconfig.get_path("stdlib")).resolve()
    distributions, packages = set(), defaultdict(list)
    for source in set(list_sources(work)):
        real = source.resolve()
        # The metadata of a distribution is also collected if none of its code is needed.
        if any(part.endswith(".dist-info") for part in source.parts) or real.is_relative_to(PROJECT / "packaging"):
            continue
        if str(real) in owners:
            distributions.add(owners[str(real)])
        elif "site-packages" in real.parts or not (real.is_relative_to(standard_library) or real.name.startswith("libpython")):
            packages[find_debian_package(source)].append(source.name)

    yield describe_generic("python", platform.python_version(), "Interpreter and standard library") | {"type": "application"}
    if not any(package.startswith("libexpat") for package in packages):
        yield describe_generic("expat", pyexpat.EXPAT_VERSION.removeprefix("expat_"), "Compiled into Python")
    for package, files in packages.items():
        yield describe_debian_package(package, files)
    for distribution in distributions:
        yield from describe_distribution(distribution)
    yield from describe_web_libraries()


def main(work: str, output: str) -> None:
    components = {str(component["purl"]): component for component in describe_contents(Path(work).resolve())}
    agent = describe(PackageURL("pypi", name=AGENT.name, version=AGENT.version), AGENT.metadata["Summary"])
    bill = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid4().urn,
        "version": 1,
        "metadata": {"timestamp": datetime.now(UTC).isoformat(timespec="seconds"), "component": agent | {"type": "application"}},
        "components": [components[url] for url in sorted(components)],
    }
    text = json.dumps(bill, indent=2)
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"The bill of materials does not match the schema of CycloneDX: {error}")
    Path(output).write_text(text + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
