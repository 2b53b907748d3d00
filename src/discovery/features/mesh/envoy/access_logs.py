"""Access logs of the listeners and of the admin interface.

Only Envoy knows whether it can open a file, and it rejects the whole listener if it cannot. One wrong path in `proxy-defaults`
would then close the mesh. So each listener with a log has its version without one as a fallback.
"""

from typing import Final

import msgspec

from discovery.model.records import AccessLogs
from discovery.validation.envoy_access_logs import find_format_problems

from .inputs import Resources
from .values import Json, build_extension

_OWN_NAMES: Final = (
    "start_time", "route_name", "protocol", "response_code", "response_flags", "response_code_details", "bytes_received",
    "bytes_sent", "duration", "connection_termination_details", "upstream_host", "upstream_cluster", "upstream_local_address",
    "upstream_transport_failure_reason", "downstream_local_address", "downstream_remote_address", "requested_server_name",
)  # fmt: skip
_REQUEST_HEADERS: Final = {
    "method": ":METHOD",
    "path": "X-ENVOY-ORIGINAL-PATH?:PATH",
    "authority": ":AUTHORITY",
    "x_forwarded_for": "X-FORWARDED-FOR",
    "user_agent": "USER-AGENT",
    "request_id": "X-REQUEST-ID",
}
_DEFAULT_FORMAT: Final = {
    **{name: f"%{name.upper()}%" for name in _OWN_NAMES},
    **{name: f"%REQ({header})%" for name, header in _REQUEST_HEADERS.items()},
    "upstream_service_time": "%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)%",
}
"""The fields that Consul's documentation of access logs lists."""
_LOGGING_FILTERS: Final = ("envoy.filters.network.tcp_proxy", "envoy.filters.network.http_connection_manager")


def build_access_log(settings: AccessLogs) -> Json:
    """Return the logger for merged settings, which may contradict each other. Raises `ValueError`."""
    for problem in find_format_problems(settings.json_format, settings.text_format):
        raise ValueError(problem)
    layout: Json = {"json_format": msgspec.json.decode(settings.json_format) if settings.json_format else _DEFAULT_FORMAT}
    if settings.text_format and not settings.json_format:
        layout = {"text_format_source": {"inline_string": settings.text_format.removesuffix("\n") + "\n"}}
    kind = settings.type or "stdout"
    if kind in ("stdout", "stderr"):
        return build_extension(f"access_loggers.{kind}", f"access_loggers.stream.v3.{kind.title()}AccessLog", log_format=layout)
    if kind != "file" or not settings.path:
        raise ValueError(f'AccessLogs.Type is {kind!r:.100}, expected "stdout", "stderr", or "file" with a Path')
    return build_file_log(settings.path, layout)


def build_file_log(path: str, layout: Json | None = None) -> Json:
    return build_extension("access_loggers.file", "access_loggers.file.v3.FileAccessLog", path=path, log_format=layout)


def add_access_logs(resources: Resources, settings: AccessLogs | None) -> Resources:
    """Return resources whose listeners log each request, or each connection for TCP."""
    if settings is None or not settings.enabled:
        return resources
    try:
        log = build_access_log(settings)
    except ValueError as error:
        resources.problems.append(f"it writes no access logs: {error}")
        return resources
    # A filter logs the other connections. NR means that no filter chain has matched.
    unmatched = [] if settings.disable_listener_logs else [{**log, "filter": {"response_flag_filter": {"flags": ["NR"]}}}]
    listeners = {
        name: {**listener, "access_log": unmatched, "filter_chains": [_add_log(each, log) for each in listener["filter_chains"]]}
        for name, listener in resources.listeners.items()
    }
    return msgspec.structs.replace(resources, listeners=listeners, fallback_listeners=resources.listeners)


def _add_log(chain: Json, log: Json) -> Json:
    filters = [
        {**each, "typed_config": {**each["typed_config"], "access_log": [log]}} if each["name"] in _LOGGING_FILTERS else each
        for each in chain["filters"]
    ]
    return {**chain, "filters": filters}
