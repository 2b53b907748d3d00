"""All forms that write, each with the steps that lead to its last button."""

from collections.abc import Callable
from typing import Any, NamedTuple

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.ui.example import instance, register
from tests.framework.waiting import until

from .browser import Tab
from .guarded import Guarded


class Filled(NamedTuple):
    """Form that waits for its button `verb`. `interfere` makes the change of another client, if one can matter."""

    verb: str
    is_done: Callable[[], object]
    interfere: Callable[[], object] | None = None


Form = Callable[[Tab, Guarded, str], Filled]
FORMS: dict[Form, str] = {}
"""Functions that fill a form for objects with a given name, with the JavaScript module and the function that defines it."""


def form(source: str) -> Callable[[Form], Form]:
    def add(fill: Form) -> Form:
        FORMS[fill] = source
        return fill

    return add


def _click(tab: Tab, *buttons: str) -> None:
    for button in buttons:
        tab.button(button).click()


def _read(agent: Agent, path: str) -> Any:
    return agent.http("GET", path) if agent.status_of("GET", path)[0] == 200 else None


# --- Keys ---


def _open_key(tab: Tab, site: Guarded, key: str) -> None:
    site.server.put(key, b"old")
    site.open(tab, f"kv/{key}/edit")


@form("ui/static/keys/editor.js Review")
def edit_key(tab: Tab, site: Guarded, name: str) -> Filled:
    _open_key(tab, site, name)
    _click(tab, "Edit")
    tab.page.get_by_label("Value", exact=True).fill("mine")
    _click(tab, "Review")
    return Filled("Save", lambda: site.server.get(name) == b"mine", lambda: site.server.put(name, b"theirs"))


@form("ui/static/keys/editor.js Review")
def create_key(tab: Tab, site: Guarded, name: str) -> Filled:
    site.open(tab, "kv/create")
    tab.page.get_by_label("Name", exact=True).fill(name)
    tab.page.get_by_label("Value", exact=True).fill("mine")
    _click(tab, "Review")
    return Filled("Save", lambda: site.server.get(name) == b"mine", lambda: site.server.put(name, b""))


@form("ui/static/keys/editor.js Review")
def roll_back_key(tab: Tab, site: Guarded, name: str) -> Filled:
    key = f"infra/{name}"
    site.server.put(key, b"first")
    until(lambda: site.server.http("GET", f"/v1/history/kv?key={key}")["Rows"], "the first version")
    _open_key(tab, site, key)
    tab.page.locator("button.version").nth(1).click()
    _click(tab, "Roll back to this version")
    return Filled("Roll back", lambda: site.server.get(key) == b"first", lambda: site.server.put(key, b"theirs"))


@form("ui/static/actions/keys.js deleteKeys")
def delete_key(tab: Tab, site: Guarded, name: str) -> Filled:
    _open_key(tab, site, name)
    _click(tab, "Delete")
    return Filled("Delete 1 key", lambda: site.server.get(name) is None, lambda: site.server.put(name, b"theirs"))


@form("ui/static/actions/keys.js copyKeys")
def move_key(tab: Tab, site: Guarded, name: str) -> Filled:
    _open_key(tab, site, name)
    _click(tab, "Move")
    tab.dialog.get_by_label("New name").fill(f"{name}-new")
    return Filled("Move 1 key", lambda: site.server.get(f"{name}-new") == b"old", lambda: site.server.put(name, b"theirs"))


@form("history/static/deleted-keys.js restore")
def restore_key(tab: Tab, site: Guarded, name: str) -> Filled:
    key = f"infra/{name}/key"
    for versions, (method, value) in enumerate((("PUT", b"old"), ("DELETE", None))):
        site.server.http(method, f"/v1/kv/{key}", value)
        until(lambda known=versions: site.server.http("GET", f"/v1/history/kv?key={key}")["Rows"][known:], "the version")
    site.open(tab, f"kv/infra/{name}/")
    _click(tab, "Restore")
    return Filled("Restore 1 key", lambda: site.server.get(key) == b"old", lambda: site.server.put(key, b"theirs"))


# --- Catalog ---


def _open_instance(tab: Tab, site: Guarded, name: str, **check: str) -> Callable[[], list[str]]:
    """Open a critical instance of the client agent. Return a function that lists the IDs of its checks."""
    site.client.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": check or {"TTL": "1h"}})
    site.open(tab, f"services/{name}/instances/c1/{name}")
    return lambda: [each["CheckID"] for each in site.server.http("GET", f"/v1/health/checks/{name}")]


def _recover(site: Guarded, name: str) -> None:
    site.client.http("PUT", f"/v1/agent/check/pass/service:{name}")
    until(lambda: site.server.http("GET", f"/v1/health/service/{name}?passing"), "the instance to pass")


@form("ui/static/actions/instances.js deregister")
def deregister(tab: Tab, site: Guarded, name: str) -> Filled:
    register(site.server, instance(name, 1, "critical"))
    site.open(tab, f"services?selected={name}")
    _click(tab, "Deregister critical instances")
    return Filled(
        "Deregister 1 instance",
        lambda: not site.server.http("GET", f"/v1/catalog/service/{name}"),
        lambda: register(site.server, instance(name)),
    )


@form("ui/static/actions/instances.js startMaintenance")
def start_maintenance(tab: Tab, site: Guarded, name: str) -> Filled:
    list_checks = _open_instance(tab, site, name)
    _click(tab, "Maintenance")
    return Filled("Start maintenance", lambda: len(list_checks()) == 2, lambda: _recover(site, name))


@form("ui/static/actions/instances.js endMaintenance")
def end_maintenance(tab: Tab, site: Guarded, name: str) -> Filled:
    list_checks = _open_instance(tab, site, name)
    site.client.http("PUT", f"/v1/agent/service/maintenance/{name}?enable=true")
    _click(tab, "End maintenance")
    return Filled("End maintenance", lambda: len(list_checks()) == 1)


@form("ui/static/actions/instances.js drain")
def drain(tab: Tab, site: Guarded, name: str) -> Filled:
    _open_instance(tab, site, name)
    _click(tab, "Drain")
    tab.dialog.get_by_label("Wait time").fill("1h")
    tab.dialog.get_by_label("Reason").fill("old kernel")
    return Filled(
        "Drain 1 instance",
        lambda: "old kernel" in str(site.server.http("GET", f"/v1/health/checks/{name}")),
        lambda: _recover(site, name),
    )


@form("ui/static/actions/instances.js runChecks")
def run_checks(tab: Tab, site: Guarded, name: str) -> Filled:
    _open_instance(tab, site, name, TCP=f"{site.client.address}:{HTTP_PORT}", Interval="1000h")
    _click(tab, "Run checks now")
    return Filled("Run now", lambda: site.server.http("GET", f"/v1/health/service/{name}?passing"))


@form("ui/static/actions/nodes.js setMaintenance")
def end_node_maintenance(tab: Tab, site: Guarded, _name: str) -> Filled:
    site.client.http("PUT", "/v1/agent/maintenance?enable=true")
    site.open(tab, "nodes/c1")
    _click(tab, "End maintenance")
    return Filled("End maintenance", lambda: "_node_maintenance" not in site.client.http("GET", "/v1/agent/checks"))


@form("ui/static/components/sessions.js destroy")
def destroy_session(tab: Tab, site: Guarded, name: str) -> Filled:
    register(site.server, instance(name, group=name))
    session = site.server.http("PUT", "/v1/session/create", {"Node": f"{name}-01", "NodeChecks": [], "Checks": []})["ID"]
    site.open(tab, f"nodes/{name}-01/lock-sessions")
    _click(tab, "Destroy")
    return Filled(
        "Destroy session",
        lambda: not site.server.http("GET", f"/v1/session/info/{session}"),
        lambda: site.server.put(f"{name}?acquire={session}", b""),
    )


# --- ACLs ---


def _open_policy(tab: Tab, site: Guarded, name: str) -> str:
    policy_id = site.server.http("PUT", "/v1/acl/policy", {"Name": name})["ID"]
    site.open(tab, f"acls/policies/{policy_id}")
    return f"/v1/acl/policy/{policy_id}"


@form("ui/static/forms/access.js editObject")
def edit_policy(tab: Tab, site: Guarded, name: str) -> Filled:
    target = _open_policy(tab, site, name)
    _click(tab, "Edit")
    tab.dialog.get_by_label("Description").fill("mine")
    _click(tab, "Review")
    return Filled(
        "Save",
        lambda: site.server.http("GET", target)["Description"] == "mine",
        lambda: site.server.http("PUT", target, {"Name": name, "Description": "theirs"}),
    )


@form("ui/static/forms/access.js editObject")
def create_role(tab: Tab, site: Guarded, name: str) -> Filled:
    site.open(tab, "acls/roles")
    _click(tab, "New role")
    tab.dialog.get_by_label("Name", exact=True).fill(name)
    return Filled(
        "Save",
        lambda: _read(site.server, f"/v1/acl/role/name/{name}")["Description"] == "",
        lambda: site.server.http("PUT", "/v1/acl/role", {"Name": name, "Description": "theirs"}),
    )


@form("ui/static/forms/access.js editObject")
def create_token(tab: Tab, site: Guarded, name: str) -> Filled:
    site.open(tab, "acls/tokens")
    _click(tab, "New token")
    tab.dialog.get_by_label("Description").fill(name)
    tab.dialog.get_by_label("Expires after").fill("90d")

    def is_done() -> bool:
        (token,) = (each for each in site.server.http("GET", "/v1/acl/tokens") if each["Description"] == name)
        return site.server.http("GET", f"/v1/acl/token/{token['AccessorID']}")["SecretID"] in tab.dialog.inner_text()

    return Filled("Save", is_done)


@form("ui/static/actions/access.js deleteObject")
def delete_policy(tab: Tab, site: Guarded, name: str) -> Filled:
    target = _open_policy(tab, site, name)
    site.server.http("PUT", "/v1/acl/role", {"Name": name, "Policies": [{"Name": name}]})
    _click(tab, "Delete")
    tab.expect_text(f"1 token or role loses its permissions:Role {name}")
    return Filled(
        "Delete policy",
        lambda: _read(site.server, target) is None,
        lambda: site.server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]}),
    )


# --- Mesh ---


def _set_intention(site: Guarded, name: str, action: str) -> None:
    site.server.http("PUT", f"/v1/connect/intentions/exact?source=web&destination={name}", {"Action": action})


def _read_action(site: Guarded, name: str) -> str | None:
    return (_read(site.server, f"/v1/connect/intentions/exact?source=web&destination={name}") or {}).get("Action")


@form("mesh/static/intention-form.js openIntention")
def create_intention(tab: Tab, site: Guarded, name: str) -> Filled:
    site.open(tab, f"intentions?source=web%20&destination=%20{name}")
    _click(tab, "New intention")
    tab.dialog.get_by_label("Connections").select_option("deny")
    return Filled("Save", lambda: _read_action(site, name) == "deny", lambda: _set_intention(site, name, "allow"))


@form("mesh/static/intention-list.js deleteIntention")
def delete_intention(tab: Tab, site: Guarded, name: str) -> Filled:
    _set_intention(site, name, "allow")
    site.open(tab, f"intentions?destination={name}")
    _click(tab, "Delete")
    return Filled("Delete intention", lambda: _read_action(site, name) is None, lambda: _set_intention(site, name, "deny"))


def _set_protocol(site: Guarded, name: str, protocol: str) -> None:
    site.server.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})


@form("mesh/static/entries/editor.js Review")
def edit_entry(tab: Tab, site: Guarded, name: str) -> Filled:
    _set_protocol(site, name, "http")
    site.open(tab, f"config/service-defaults/{name}")
    _click(tab, "Edit")
    text = tab.page.get_by_label("Entry as JSON")
    text.fill(text.input_value().replace('"http"', '"grpc"'))
    _click(tab, "Review")
    return Filled(
        "Save",
        lambda: site.server.http("GET", f"/v1/config/service-defaults/{name}")["Protocol"] == "grpc",
        lambda: _set_protocol(site, name, "http2"),
    )


@form("mesh/static/entries/entry.js confirmDeletion")
def delete_entry(tab: Tab, site: Guarded, name: str) -> Filled:
    _set_protocol(site, name, "http")
    site.open(tab, f"config/service-defaults/{name}")
    _click(tab, "Delete")
    return Filled(
        "Delete entry",
        lambda: _read(site.server, f"/v1/config/service-defaults/{name}") is None,
        lambda: _set_protocol(site, name, "http2"),
    )
