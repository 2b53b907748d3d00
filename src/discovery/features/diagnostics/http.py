"""`/debug/pprof/`: profiles of the agent's process."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.http.endpoints.access import OPERATOR_READ
from discovery.http.openapi.operation import documented
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import parse_uint
from discovery.http.response.errors import text_reply
from discovery.http.response.reply import Reply, header
from discovery.http.routes import Route

from .profiling.profiles import describe_profiles, record_profile

_MAX_SECONDS: Final = 600
_BINARY: Final = "application/octet-stream"
_DISABLED: Final = "Profiles are disabled. Set enable_debug = true and reload the agent."


@documented("Captures a profile of the agent process.", subpath="{profile}", params=("seconds", "debug"), reply=_BINARY)
async def read_profile(context: RequestContext) -> Reply:
    if not context.api.options.enable_debug:
        return text_reply(404, _DISABLED)
    if not context.subpath:
        return text_reply(200, describe_profiles())
    as_text = parse_uint(context.params.get("debug") or "0") > 0
    body = await record_profile(context.subpath, _parse_seconds(context), as_text=as_text)
    return Reply(200, body, header("Content-Type", "text/plain; charset=utf-8" if as_text else _BINARY), compressible=as_text)


def _parse_seconds(context: RequestContext) -> int:
    text = context.params.get("seconds") or "0"
    if not text.isdecimal() or float(text) > _MAX_SECONDS:
        raise InvalidRequest(f'Invalid value for seconds: "{text}", expected a whole number up to {_MAX_SECONDS}')
    return int(float(text))


ROUTES: Final = (Route("/debug/pprof/", {"GET": read_profile}, OPERATOR_READ),)
