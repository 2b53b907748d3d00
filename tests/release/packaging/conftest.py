"""One build, one image, one Podman and one Kubernetes for all long tests of this directory."""

import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from . import containers, enclosure, kubelets
from .builds import build_release, create_build_tools, require
from .containers import Podman
from .images import build_image, build_pause_image
from .kubelets import Kubernetes, Namespace


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give each test enough time for the build, which counts for the first one that needs it."""
    for item in items:
        fixtures = set(getattr(item, "fixturenames", ()))
        if item.path.is_relative_to(Path(__file__).parent) and {"build", "podman", "kubernetes"} & fixtures:
            item.add_marker(pytest.mark.timeout(1800), append=False)


@pytest.fixture(scope="package")
def build(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory with the results of `build_release`."""
    directory = tmp_path_factory.mktemp("release")
    build_release(directory)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="package")
def build_python(build: Path) -> Path:
    """Return an interpreter that can run the programs in packaging/bundle."""
    return create_build_tools(build / "tools")


@pytest.fixture(scope="package")
def image(build: Path) -> Path:
    """Return the archive of the container image."""
    require("buildah")
    return build_image(build / "root", build / "dist", build, f"{kubelets.REPOSITORY}:{kubelets.TAG}")


@pytest.fixture(scope="package")
def podman(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    enclosure.require(*containers.PROGRAMS)
    # The build takes minutes, so it follows the check of the programs.
    with containers.run_podman(tmp_path_factory.mktemp("podman"), request.getfixturevalue("image")) as started:
        yield started


@pytest.fixture(scope="package")
def kubernetes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    enclosure.require(*kubelets.PROGRAMS)
    image: Path = request.getfixturevalue("image")
    with kubelets.run_kubernetes(tmp_path_factory.mktemp("kubernetes"), [image, build_pause_image(image.parent)]) as started:
        yield started


@pytest.fixture
def namespace(kubernetes: Kubernetes) -> Iterator[Namespace]:
    with kubernetes.namespace(f"test-{uuid.uuid4().hex[:8]}") as created:
        yield created
