import pytest

from .releases import Release, unpack_previous


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return unpack_previous(tmp_path_factory.mktemp("previous"))
