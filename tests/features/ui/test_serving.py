"""Serving of the web UI by real agents."""

import contextlib
import gzip
import http.client
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.ui.serving import FEATURES_DIRECTORY
from tests.framework.agents import HTTP_PORT, Agent, run_agent

_SERVER = ("s1", "-server", "-bootstrap")


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    settings = """
        ui_config { enabled = true  content_path = "tools/ui" }
        http_config { response_headers { referrer-policy = "same-origin" } }
        acl { enabled = true  default_policy = "deny" }
    """
    with run_agent(tmp_path_factory.mktemp("ui"), *_SERVER, f"-hcl={settings}") as server:
        yield server


def get(agent: Agent, path: str, encoding: str = "identity") -> tuple[int, http.client.HTTPMessage, bytes]:
    """Send a request without following a redirect."""
    with contextlib.closing(http.client.HTTPConnection(agent.address, HTTP_PORT)) as connection:
        connection.request("GET", path, headers={"Accept-Encoding": encoding})
        response = connection.getresponse()
        return response.status, response.headers, response.read()


@pytest.mark.parametrize("path", ["/", "/tools/ui"])
@pytest.mark.effect_of("ui", "ui_content_path")
def test_root_redirects_to_content_path(agent: Agent, path: str) -> None:
    status, headers, _ = get(agent, path)
    assert (status, headers["Location"]) == (301, "/tools/ui/")


@pytest.mark.parametrize("name", ["", "index.html", "dc1/kv/app.js/edit"])
def test_unknown_names_return_page_with_strict_policy(agent: Agent, name: str) -> None:
    status, headers, body = get(agent, f"/tools/ui/{name}")
    assert (status, headers["Cache-Control"], headers["X-Content-Type-Options"]) == (200, "no-cache", "nosniff")
    assert headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
    assert b"<title>discovery</title>" in body


def test_configured_header_replaces_that_of_interface(agent: Agent) -> None:
    assert get(agent, "/tools/ui/")[1].get_all("Referrer-Policy") == ["same-origin"]


def test_files_of_page_are_compressed_and_immutable(agent: Agent) -> None:
    paths = re.findall(r'href="([^"]+)"', get(agent, "/tools/ui/")[2].decode())
    assert any(path.endswith("/vendor/preact.js") for path in paths)
    assert any(path.endswith("/components/page.js") for path in paths)
    for path in paths:
        _, headers, body = get(agent, path, "gzip")
        assert headers["Cache-Control"] == "max-age=31536000, immutable"
        assert (body if path.endswith(".woff2") else gzip.decompress(body)) == get(agent, path)[2]


def read_assets(agent: Agent, encoding: str) -> dict[str, bytes]:
    """Return the page, and all code, styles and fonts by name."""
    page = get(agent, "/tools/ui/")[2]
    prefix = re.findall(r'src="([^"]+)ui/static/main.js"', page.decode())[0]
    paths = [path for path in FEATURES_DIRECTORY.glob("*/static/**/*") if path.suffix in {".js", ".css", ".svg", ".woff2"}]
    names = [str(path.relative_to(FEATURES_DIRECTORY)) for path in paths]
    return {"index.html": page} | {name: get(agent, prefix + name, encoding)[2] for name in names}


def test_first_page_has_less_than_75_kb_and_no_files_of_other_features(agent: Agent) -> None:
    page = get(agent, "/tools/ui/")[2]
    paths = re.findall(r'href="([^"]+)"', page.decode())
    assert all("/ui/static/" in path for path in paths)
    assert len(page) + sum(len(get(agent, path, "gzip")[2]) for path in paths) < 75_000


def test_code_loses_only_comments_and_indentation_and_keeps_its_lines(agent: Agent) -> None:
    assets = read_assets(agent, "identity")
    for path in (*FEATURES_DIRECTORY.glob("*/static/**/*.js"), *FEATURES_DIRECTORY.glob("*/static/**/*.css")):
        for source, sent in zip(
            path.read_bytes().splitlines(), assets[str(path.relative_to(FEATURES_DIRECTORY))].splitlines(), strict=True
        ):
            assert sent == source.lstrip() or (not sent and source.lstrip().startswith((b"//", b"/*", b"*"))), path


def test_interface_is_off_by_default(tmp_path: Path) -> None:
    with run_agent(tmp_path, *_SERVER) as server:
        for path in ("/ui", "/ui/", "/ui/dc1/services"):
            status, _, body = server.status_of("GET", path)
            assert status == 404
            assert b"Set ui_config { enabled = true }" in body


@pytest.mark.effect_of("ui_dir")
def test_ui_dir_serves_only_files_inside_it(tmp_path: Path) -> None:
    directory = tmp_path / "files"
    directory.mkdir()
    (directory / "index.html").write_text("page")
    (directory / "app.js").write_text("code")
    (tmp_path / "secret").write_text("secret")
    (directory / "link").symlink_to(tmp_path / "secret")
    with run_agent(tmp_path, *_SERVER, f"-ui-dir={directory}", "-ui-content-path=/") as server:
        assert server.http("GET", "/app.js") == b"code"
        for path in ("/", "/dc1/nodes", "/link", "/../secret", "/%2e%2e%2fsecret", f"/{tmp_path}/secret"):
            assert server.http("GET", path) == b"page"
        assert get(server, "/v1/nothing")[0] == 404


def test_control_characters_do_not_reach_headers(agent: Agent) -> None:
    assert get(agent, "/tools/ui/dc1/nodes/a%0D%0Ab")[0] == 200
    assert get(agent, "/tools/ui/a%00")[0] == 400
    status, headers, _ = get(agent, "/tools/ui/../../v1/kv/a%0D%0Ab")
    assert (status, headers["Location"]) == (301, "/v1/kv/a%0D%0Ab")
    assert get(agent, headers["Location"])[0] == 403, "the name is that of a key, and the request has no token"
