"""Runs the storage tests of Kubernetes' API server against our agent, and compares the failures with known_failures.txt.

The exit status is 1 if a test fails that is not listed, or if a listed one does not fail.
"""

import argparse
import json
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.framework.features.etcd.programs import CACHE, run

from .results import Results, read_known_failures

MODULE = "k8s.io/apiserver@v0.34.3"
CHECKSUM = "h1:uGH1qpDvSiYG4HVFqc6A3L4CKiX+aBWDrrsxHYK0Bdo="
PACKAGES = ("etcd3", "storagebackend/factory", "cacher")
"""The packages below `pkg/storage` whose tests start etcd."""
BUILD_FLAGS = ("-vet=off", "-gcflags=all=-N -l -dwarf=false")
"""These shorten the first compilation."""
HERE = Path(__file__).parent


def prepare_module() -> Path:
    """Return a copy of Kubernetes' module that starts our agent. Its path is constant, so that Go's build cache applies."""
    directory = CACHE / MODULE
    shutil.rmtree(directory, ignore_errors=True)
    download = json.loads(run("go", "mod", "download", "-json", MODULE))
    if download["Sum"] != CHECKSUM:
        raise SystemExit(f"{MODULE} has the checksum {download['Sum']}, expected {CHECKSUM}; check GOPROXY")
    shutil.unpack_archive(download["Zip"], CACHE)
    starter = directory / "pkg/storage/etcd3/testserver/test_server.go"
    before, after = starter.read_text().split("embed.StartEtcd(")
    starter.write_text(f"{before}startAgent(t, {after}")
    shutil.copy(HERE / "agent.go", starter.parent)
    return directory


def run_package(module: Path, package: str, pattern: str) -> Results:
    command = ["go", "test", "-json", "-count=1", "-timeout=1h", f"-run={pattern}", *BUILD_FLAGS, f"./pkg/storage/{package}"]
    results = Results(package)
    with subprocess.Popen(command, cwd=module, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            event = json.loads(line)
            results.record(event)
            if event.get("Output", "").startswith("--- ") and "/" not in event.get("Test", ""):
                print(event["Output"], end="", flush=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/suites/kubernetes-storage", description=__doc__)
    parser.add_argument("--packages", nargs="+", choices=PACKAGES, default=PACKAGES)
    parser.add_argument("--run", default="", metavar="PATTERN", help="regular expression for the names of the tests")
    options = parser.parse_args()
    module, known = prepare_module(), read_known_failures(HERE / "known_failures.txt")
    problems: list[str] = []
    for package in options.packages:
        print(f"{package}: compiling and running the tests", flush=True)
        results = run_package(module, package, options.run)
        counts = Counter(results.outcomes.values())
        print(f"{package}: {counts['pass']} tests and subtests passed, {counts['fail']} failed, {counts['skip']} skipped")
        problems += results.compare(known, is_complete=not options.run)
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
