"""Serving of the web UI: the files in the directories `static/` of all features, or those of `ui_dir`.

Addresses mirror the directories, so a relative import means the same on disk and in the browser. A feature declares its pages in
`static/manifest.json`.
"""

import asyncio
import gzip
import hashlib
import html
import mimetypes
import posixpath
import re
from collections.abc import Mapping
from pathlib import Path
from string import Template
from typing import Final

import msgspec

from discovery import __version__
from discovery.http.request.context import RequestContext
from discovery.http.response.errors import text_reply
from discovery.http.response.reply import GZIP_ENCODING, Reply, header
from discovery.tasks import ThreadPool

FEATURES_DIRECTORY: Final = Path(__file__).parents[1]
_CORE: Final = "ui/static/"
_PAGE: Final = "index.html"
_THREADS: Final = ThreadPool("ui-files", 2)
_READ_SECONDS: Final = 10.0
_FIRST_ROWS: Final = 100
"""`limit` of the first request of the page Services, enough for a tall screen."""
_COMMENT_LINES: Final = re.compile(rb"^ *(?://.*|/\*(?:[^*]|\*(?!/))*\*/)$", re.MULTILINE)
_INDENTATION: Final = re.compile(rb"\n +")
_IMPORT: Final = re.compile(rb'^import [^;"]+ from "(\.[^"]+)";', re.MULTILINE)
_SERVICES_PAGE: Final = re.compile(r"(?:([a-z0-9][\w-]*)/services)?", re.ASCII)
_CONTENT_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
    ".woff2": "font/woff2",
}
_HEADERS: Final = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "no-referrer", "Cache-Control": "no-cache"}
_ASSET_HEADERS: Final = {**_HEADERS, "Cache-Control": "max-age=31536000, immutable"}
_PAGE_HEADERS: Final = {
    **_HEADERS,
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
}


class _Files:
    """Files of the package.

    Their addresses start with `prefix`, which contains a hash of all of them. So browsers may cache them forever.
    """

    def __init__(self) -> None:
        paths = sorted(path for path in FEATURES_DIRECTORY.glob("*/static/**/*") if path.suffix in _CONTENT_TYPES)
        contents = {path.relative_to(FEATURES_DIRECTORY).as_posix(): _read_asset(path) for path in paths}
        self.page = Template(contents.pop(_CORE + _PAGE).decode())
        self.manifests = {
            path.parents[1].name: msgspec.json.decode(path.read_bytes(), type=dict[str, object])
            for path in FEATURES_DIRECTORY.glob("*/static/manifest.json")
        }
        self.prefix = f"assets/{hashlib.sha256(msgspec.msgpack.encode(contents)).hexdigest()[:12]}/"
        self.first_modules = [f"{_CORE}main.js"]
        """The main module and all that it imports, even indirectly. The page lets the browser request them at once."""
        for module in self.first_modules:
            found = (posixpath.normpath(f"{module}/../{path.decode()}") for path in _IMPORT.findall(contents[module]))
            self.first_modules += sorted(set(found).difference(self.first_modules))
        self.plain = {self.prefix + name: data for name, data in contents.items()}
        self.compressed = {name: gzip.compress(data, mtime=0) for name, data in self.plain.items() if not name.endswith(".woff2")}


def _read_asset(path: Path) -> bytes:
    """Read a file, without the indentation and whole-line comments of code and styles. Line numbers stay the same."""
    data = path.read_bytes()
    if path.suffix not in (".js", ".css"):
        return data
    return _INDENTATION.sub(b"\n", _COMMENT_LINES.sub(lambda comment: b"\n" * comment[0].count(b"\n"), data))


_FILES: Final = _Files()
"""Read during the import, which runs once and in a thread."""


async def serve(context: RequestContext) -> Reply:
    """Return the requested file, or the page for any other name."""
    name = context.subpath
    if context.api.options.ui_dir:
        return await _serve_directory(context)
    if name not in _FILES.plain:
        return _build_reply(context, _PAGE, _render_page(context), _PAGE_HEADERS)
    reply = _build_reply(context, name, _FILES.plain[name], _ASSET_HEADERS)
    reply.compressible = False
    if context.request.head.accepts_gzip and name in _FILES.compressed:
        reply.body = _FILES.compressed[name]
        reply.headers += GZIP_ENCODING
    return reply


def _render_page(context: RequestContext) -> bytes:
    api = context.api
    options = context.api.options
    # Client agents learn of a feature of the servers from the gossip tag with its name.
    enabled = set(options.enabled_features).union(*(member.tags for member in api.agent.members(wan=False) or ()))
    parameters = {
        "contentPath": options.ui_path,
        "datacenter": api.agent.datacenter,
        "node": api.agent.node_name,
        "version": __version__,
        "domain": options.dns_domain.rstrip("."),
        "hasAcls": api.identities.enabled,
        "firstRows": _FIRST_ROWS,
        "canWrite": options.can_write(context.request.remote),
        "serviceDashboard": options.ui_service_dashboard,
        "features": {
            feature.name: {**_FILES.manifests.get(feature.name, {}), "isEnabled": feature.name in enabled}
            for feature in api.schema.features
        },
    }
    assets = options.ui_path + _FILES.prefix
    return _FILES.page.substitute(
        core=assets + _CORE,
        parameters=html.escape(msgspec.json.encode(parameters).decode()),
        data_preload=_render_data_preload(context),
        preloads="".join(f'<link rel="modulepreload" href="{assets}{name}">' for name in _FILES.first_modules),
    ).encode()


def _render_data_preload(context: RequestContext) -> str:
    """Return a link that starts the first request of the page Services while the modules load, or nothing."""
    match = _SERVICES_PAGE.fullmatch(context.subpath)
    # With access control, the response depends on a token that only the modules can send.
    if match is None or context.api.identities.enabled:
        return ""
    url = f"/v1/internal/ui/service-health?dc={match[1] or context.api.agent.datacenter}&stale=&limit={_FIRST_ROWS}"
    return f'<link rel="preload" as="fetch" crossorigin href="{html.escape(url)}">'


async def _serve_directory(context: RequestContext) -> Reply:
    """Serve a file of `ui_dir`. There is no content security policy, because other interfaces may need inline scripts."""
    try:
        async with asyncio.timeout(_READ_SECONDS):
            name, data = await _THREADS.run(_read_file, Path(context.api.options.ui_dir), context.subpath)
    except TimeoutError:
        return text_reply(503, f"ui_dir could not be read within {_READ_SECONDS:g} s; check its disk")
    except OSError, ValueError:
        return text_reply(404, f"ui_dir has neither this file nor a readable {_PAGE}")
    return _build_reply(context, name, data, _HEADERS)


def _read_file(directory: Path, name: str) -> tuple[str, bytes]:
    """Return name and content of the file, or those of the page if `directory` does not contain it."""
    path = (directory / name).resolve()
    if not (path.is_relative_to(directory.resolve()) and path.is_file()):
        path = directory / _PAGE
    return path.name, path.read_bytes()


def _build_reply(context: RequestContext, name: str, body: bytes, headers: Mapping[str, str]) -> Reply:
    """Return a reply with those of `headers` that `http_config.response_headers` does not replace."""
    suffix = posixpath.splitext(name)[1]
    content_type = _CONTENT_TYPES.get(suffix) or mimetypes.types_map.get(suffix, "application/octet-stream")
    configured = {field.lower() for field in context.api.options.response_headers}
    lines = b"".join(header(field, value) for field, value in headers.items() if field.lower() not in configured)
    return Reply(200, body, header("Content-Type", content_type), lines)
