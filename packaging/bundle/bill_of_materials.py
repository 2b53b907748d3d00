"""Writer of the bill of materials (SBOM) of a bundle for this machine's architecture, in the format CycloneDX.

bill_of_materials.py BUNDLE OUTPUT_FILE
"""

import json
import subprocess
import sys
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Final

from cyclonedx.schema import SchemaVersion
from cyclonedx.spdx import is_expression
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL

PROJECT: Final = Path(__file__).resolve().parents[2]
AGENT: Final = "discovery-agent"
PRODUCTS: Final = {
    "icu": "unicode:international_components_for_unicode",
    "bzip2": "bzip:bzip2",
    "libexpat": "libexpat_project:libexpat",
    "libffi": "libffi_project:libffi",
    "libgcc": "gnu:gcc",
    "liblzma": "tukaani:xz",
    "libmpdec": "bytereef:mpdecimal",
    "libsqlite": "sqlite:sqlite",
    "libstdcxx": "gnu:gcc",
    "libyaml": "pyyaml:libyaml",
    "libzlib": "zlib:zlib",
    "zstd": "facebook:zstandard",
}
"""Vendor and product in the vulnerability database, for software outside PyPI and npm. By default, both are the name."""
EMBEDDED_LIBRARIES: Final = [
    ("libuv", "MIT", "uvloop", "import uvloop.loop as m; print(*m.libuv_get_version().to_bytes(3), sep='.')"),
    ("libyaml", "MIT", "PyYAML", "import yaml._yaml as m; print(m.get_version_string())"),
]
"""Libraries that are compiled into other components: the name, the license, that component, and code that prints the version."""

Component = dict[str, object]


def describe(url: PackageURL, description: str, license: str) -> Component:
    name = f"{url.namespace}/{url.name}" if url.type == "npm" and url.namespace else url.name
    component: Component = {"type": "library", "name": name, "version": url.version, "description": description}
    if url.type in ("conda", "generic"):
        component["cpe"] = f"cpe:2.3:a:{PRODUCTS.get(name, f'{name}:{name}')}:{url.version}:*:*:*:*:*:*:*"
    if license:
        component["licenses"] = [{"expression": license} if is_expression(license) else {"license": {"name": license}}]
    return component | {"purl": str(url), "bom-ref": str(url)}


def describe_conda_packages(bundle: Path) -> Iterator[Component]:
    for file in bundle.glob("licenses/*/package.json"):
        package = json.loads(file.read_text())
        qualifiers = {"build": package["build"], "channel": "conda-forge", "subdir": package["subdir"]}
        url = PackageURL("conda", name=package["name"], version=package["version"], qualifiers=qualifiers)
        evidence = {"occurrences": [{"location": binary} for binary in package["binaries"]]}
        yield describe(url, "Interpreter or shared library", package["license"]) | {"evidence": evidence}


def describe_distribution(distribution: metadata.Distribution) -> Component:
    fields = distribution.metadata
    classifiers = [line.rpartition(" :: ")[2] for line in fields.get_all("Classifier", ()) if line.startswith("License")]
    # The old field `License` may contain the whole text.
    license = fields.get("License-Expression") or ", ".join(classifiers) or fields.get("License", "").partition("\n")[0]
    return describe(PackageURL("pypi", name=distribution.name, version=distribution.version), fields.get("Summary", ""), license)


def describe_embedded_libraries(distribution: metadata.Distribution) -> Iterator[Component]:
    """Yield the libraries that are compiled into a distribution, if it lists them (PEP 770)."""
    inside = f"Compiled into {distribution.name}"
    for file in distribution.files or ():
        if file.match("*.dist-info/sboms/*.json"):
            for part in json.loads(file.read_text()).get("components", ()):
                if "purl" in part and part.get("scope") != "excluded":
                    url = PackageURL.from_string(part["purl"].partition("?")[0])
                    yield describe(url, inside, "") | {"licenses": part.get("licenses", [])}


def describe_unlisted_libraries(bundle: Path) -> Iterator[Component]:
    for name, license, owner, code in EMBEDDED_LIBRARIES:
        version = subprocess.check_output([bundle / "discovery", "-P", "-c", code], text=True).strip()
        yield describe(PackageURL("generic", name=name, version=version), f"Compiled into {owner}", license)


def describe_web_libraries(agent: metadata.Distribution) -> Iterator[Component]:
    """Yield the packages that scripts/support/vendor-ui has copied, each with a file NAME-license.txt."""
    locked = json.loads((PROJECT / "scripts/support/ui-packages/package-lock.json").read_text())["packages"]
    for file in agent.files or ():
        if file.match("static/*/*-license.txt"):
            [name] = [
                name for name in locked[""]["dependencies"] if name.split("/")[-1] == file.name.removesuffix("-license.txt")
            ]
            scope, _, base = name.rpartition("/")
            package = locked[f"node_modules/{name}"]
            yield describe(PackageURL("npm", scope, base, package["version"]), "Part of the web UI", package["license"])


def main(bundle: Path, output: Path) -> None:
    installed = {one.name: one for one in metadata.distributions(path=list(map(str, bundle.glob("lib/*/site-packages"))))}
    agent = installed.pop(AGENT)
    components = [*describe_conda_packages(bundle), *describe_unlisted_libraries(bundle), *describe_web_libraries(agent)]
    for distribution in installed.values():
        components += [describe_distribution(distribution), *describe_embedded_libraries(distribution)]
    by_url = {str(component["purl"]): component for component in components}
    bill = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid4().urn,
        "version": 1,
        "metadata": {
            "timestamp": datetime.now(UTC).isoformat(timespec="seconds"),
            "component": describe_distribution(agent) | {"type": "application"},
        },
        "components": [by_url[url] for url in sorted(by_url)],
    }
    text = json.dumps(bill, indent=2)
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"The bill of materials does not match the schema of CycloneDX: {error}")
    output.write_text(text + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]))
