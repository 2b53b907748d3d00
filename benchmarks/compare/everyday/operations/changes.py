"""Changes of services, checks, tokens and config entries, and events."""

import itertools
from functools import partial

from ..application import Application, Operation, Steps
from ..clients import Connection, expect
from ..data import ADMIN_TOKEN
from .waiting import await_answer, wait_for_change


def register(application: Application, fields: dict[str, object]) -> Steps:
    name = f"job-{application.name}"
    definition = {"Name": name, "Port": 80, "Tags": ["http"], **fields}
    while (yield):
        yield application.call("PUT", "/v1/agent/service/register", definition)
        yield application.call("PUT", f"/v1/agent/service/deregister/{name}")
    # Both programs have changed the catalog when they respond.
    expect((yield application.call("GET", f"/v1/catalog/service/{name}")), [])
    yield application.call("PUT", "/v1/agent/service/register", definition)
    application.undo("PUT", f"/v1/agent/service/deregister/{name}")
    expect([len(row["Checks"]) for row in (yield application.call("GET", f"/v1/health/service/{name}"))], [1 + len(fields)])


def update_ttl(application: Application, statuses: list[str]) -> Steps:
    name, cycle = f"job-{application.name}", itertools.cycle(statuses)
    yield application.call("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "1h"}})
    application.undo("PUT", f"/v1/agent/service/deregister/{name}")
    while (yield):
        yield application.call("PUT", f"/v1/agent/check/{(status := next(cycle))[:4]}/service:{name}")
        if len(statuses) > 1:
            yield from await_answer(application, f"/v1/health/checks/{name}", lambda checks: checks[0]["Status"], status)
    yield from await_answer(application, f"/v1/health/checks/{name}", lambda checks: checks[0]["Status"], status)


def register_external(application: Application, is_watched: bool) -> Steps:
    name = f"job-{application.name}"
    path = f"/v1/health/service/{name}?passing"
    application.undo("PUT", "/v1/catalog/deregister", {"Node": f"ext-{application.name}"})

    def write(port: int) -> Connection:
        return application.call(
            "PUT",
            "/v1/catalog/register",
            {
                "Node": f"ext-{application.name}",
                "Address": "127.201.0.1",
                "Service": {"Service": name, "Port": port, "Tags": ["http"]},
                "Check": {"CheckID": "http", "Name": "http", "ServiceID": name, "Status": "passing", "Output": "200 OK"},
            },
        )

    yield write(1)
    yield application.watch.send("GET", path)
    while number := (yield):
        if is_watched:
            yield wait_for_change(application, path)
        expect((yield write(port := 2 + number % 60000)), True)
        # A blocking query may return before the change.
        while is_watched and (yield application.watch)[0]["Service"]["Port"] != port:
            wait_for_change(application, path)
    expect([row["Service"]["Port"] for row in (yield application.call("GET", path))], [port])


def fire_event(application: Application) -> Steps:
    while number := (yield):
        event = yield application.call("PUT", "/v1/event/fire/deploy", b"%d" % number)
        yield 0.02
    yield from await_answer(
        application, "/v1/event/list?name=deploy", lambda events: event["ID"] in [each["ID"] for each in events], True
    )


def token_life(application: Application) -> Steps:
    while (yield):
        token = yield application.call("PUT", "/v1/acl/token", {"Policies": [{"Name": "dns"}]}, ADMIN_TOKEN)
        expect((yield application.call("DELETE", f"/v1/acl/token/{token['AccessorID']}", None, ADMIN_TOKEN)), True)
    yield application.call("GET", "/v1/acl/token/self", None, token["SecretID"], 403)


def write_intention(application: Application) -> Steps:
    path = f"/v1/connect/intentions/exact?source=web&destination=job-{application.name}"
    application.undo("DELETE", path)
    while number := (yield):
        expect(
            (
                yield application.call(
                    "PUT", path, {"Action": ("allow", "deny")[number % 2], "Description": (text := str(number))}
                )
            ),
            True,
        )
    expect((yield application.call("GET", path))["Description"], text)


def write_entry(application: Application) -> Steps:
    entry = {"Kind": "service-defaults", "Name": f"job-{application.name}", "Protocol": "http"}
    application.undo("DELETE", path := f"/v1/config/service-defaults/{entry['Name']}")
    while number := (yield):
        expect((yield application.call("PUT", "/v1/config", entry | {"Meta": (meta := {"n": str(number)})})), True)
    expect((yield application.call("GET", path))["Meta"], meta)


OPERATIONS = [
    Operation("register and deregister", partial(register, fields={})),
    Operation("register and deregister with a TTL check", partial(register, fields={"Check": {"TTL": "1h"}})),
    Operation("TTL update, same status", partial(update_ttl, statuses=["passing"])),
    Operation("TTL change, then read", partial(update_ttl, statuses=["passing", "warning"])),
    Operation("catalog register", partial(register_external, is_watched=False)),
    Operation("catalog register with a watcher", partial(register_external, is_watched=True)),
    Operation("event", fire_event, is_serial=True),
    Operation("token create and delete", token_life),
    Operation("intention", write_intention),
    Operation("config entry", write_entry),
]
