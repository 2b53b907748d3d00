"""Each field of a config entry, and of `Proxy` and `Connect` in a registration, has its effect or tells its writer.

`paths.py` takes the fields from the record types, so a new field fails the suite until it has a row in `cases.py` or another test
with the mark `effect_of`. A row observes what a whole agent sends to Envoy. The tests in `xds` show that Envoy acts on it.
"""

import re
from copy import deepcopy
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.features.mesh.entries.kinds import KINDS
from tests.framework.certificates import Ca
from tests.framework.plugins.effects import find_marked_tests

from .cases import (
    API_GATEWAY,
    REFUSAL,
    RESOLVER,
    TCP_GATEWAY,
    TRANSPARENT,
    WARNING,
    Row,
    Situation,
    list_cases,
)
from .observing import PROXY_ID
from .paths import FIELDS, SERVICE, list_marks, set_field
from .sites import Site, register
from .sites import back_end as back_end
from .sites import site as site

_COMMON_FIELDS: Final = ("Kind", "Name", "Meta", "CreateIndex", "ModifyIndex")


def find_lines(expected: str, lines: list[str]) -> list[str]:
    pattern = re.compile(".*".join(map(re.escape, expected.split(" "))) + "$", re.DOTALL)
    last = expected.split()[-1]
    return [line for line in lines if last in line and pattern.search(line)]


def change(site: Site, situation: Situation, row: Row) -> tuple[int, str]:
    """Write the document of a row, and return the result of `Site.write`. All other documents are those of the situation."""
    kind = row.path.partition("/")[0]
    document = deepcopy(situation.documents[kind])
    for path, value in (*row.others.items(), (row.path, row.value)):
        set_field(document, path, deepcopy(value))
    site.enter(situation)
    site.restore({other: each for other, each in situation.documents.items() if other != kind})
    return site.write(kind, document)


def mark_fields(*paths: str) -> pytest.MarkDecorator:
    return pytest.mark.effect_of(*list_marks(*paths))


def select_cases(*, has_effect: bool) -> list[Any]:
    return [
        pytest.param(situation, row, id=f"{situation.name}: {row.path}", marks=mark_fields(row.path))
        for situation, row in list_cases()
        if (row.expected not in (WARNING, REFUSAL)) == has_effect
    ]


@pytest.mark.parametrize(("situation", "row"), select_cases(has_effect=True))
def test_field_has_its_effect(site: Site, situation: Situation, row: Row) -> None:
    assert row.path in FIELDS, "each field with an effect needs a row of its own"
    assert change(site, situation, row) == (200, "")
    without, having = site.usual_lines, site.observe(situation)
    if row.expected.startswith("!"):
        without, having = having, without
    present, absent = (find_lines(row.expected.removeprefix("!"), lines) for lines in (having, without))
    assert present
    assert not absent


@pytest.mark.parametrize(("situation", "row"), select_cases(has_effect=False))
def test_writer_is_told_about_a_field_without_effect(site: Site, situation: Situation, row: Row) -> None:
    status, text = change(site, situation, row)
    assert status == (200 if row.expected == WARNING else 400), text
    assert re.split(r"[./]", row.path)[-1] in text


def test_writer_is_told_about_a_proxy_that_cannot_apply(site: Site) -> None:
    site.clear()
    service = {"ID": PROXY_ID, "Name": "edge", "Port": 80, "Proxy": {"Expose": {"Checks": True}}}
    assert "Proxy has no effect" in site.write(SERVICE, service)[1]
    assert "Proxy.Expose has no effect" in site.write(SERVICE, service | {"Kind": "mesh-gateway"})[1]
    assert site.write(SERVICE, service | {"Proxy": {"Expose": {}, "Mode": ""}}) == (200, "")


_UNUSED_KINDS: Final[dict[str, dict[str, Any]]] = {
    "sameness-group": {"Name": "group", "Members": [{"Peer": "east"}]},
    "jwt-provider": {"Name": "login", "JSONWebKeySet": {"Local": {"Filename": "/keys"}}},
    "control-plane-request-limit": {"Name": "global", "Mode": "permissive", "ReadRate": 10},
    "rate-limit": {"Name": "global", "Config": {"ReadRate": 10}},
}
"""Entries of the kinds of which no field has an effect."""


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=mark_fields(f"{kind}/")) for kind in _UNUSED_KINDS])
def test_writer_is_told_about_a_kind_without_effect(site: Site, kind: str) -> None:
    site.clear()
    status, text = site.write(kind, _UNUSED_KINDS[kind])
    assert status == (400 if kind == "rate-limit" else 200)
    assert ("is not supported" if kind == "rate-limit" else "has no effect") in text


def create_certificate(directory: Path) -> dict[str, Any]:
    certificate, key = (Path(file).read_text() for file in Ca(directory).issue("shop"))
    return {"Name": "inline", "Certificate": certificate, "PrivateKey": key}


@mark_fields("inline-certificate/Certificate", "inline-certificate/PrivateKey")
def test_api_gateway_gets_an_inline_certificate(site: Site, tmp_path: Path) -> None:
    entry, gateway = create_certificate(tmp_path), deepcopy(API_GATEWAY.documents["api-gateway"])
    set_field(gateway, "api-gateway/Listeners.TLS.Certificates.Name", "inline")
    site.enter(API_GATEWAY.extend("inline certificate", inline_certificate=entry, api_gateway=gateway))
    assert find_lines(f"certificate_chain.inline_string={entry['Certificate']}", site.usual_lines)
    assert find_lines(f"private_key.inline_string={entry['PrivateKey']}", site.usual_lines)


@mark_fields("service/Proxy.TransparentProxy.DialedDirectly")
def test_transparent_caller_dials_an_instance_that_asks_for_it(site: Site) -> None:
    site.enter(TRANSPARENT)
    site.restore(TRANSPARENT.documents)
    for is_direct in (True, False):
        proxy = {"DestinationServiceName": "db", "TransparentProxy": {"DialedDirectly": is_direct}}
        register(site.agent, "db-proxy", "10.0.2.1", Kind="connect-proxy", Proxy=proxy)
        assert bool(find_lines("map.10.0.2.1. value=direct:db", site.observe(TRANSPARENT))) == is_direct


@mark_fields("mesh/AllowEnablingPermissiveMutualTLS")
def test_mesh_entry_decides_whether_the_permissive_mode_is_accepted(site: Site) -> None:
    site.clear()
    for is_allowed, status in ((False, 400), (True, 200)):
        site.write("mesh", {"Name": "mesh", "AllowEnablingPermissiveMutualTLS": is_allowed})
        assert site.write("service-defaults", {"Name": "web", "MutualTLSMode": "permissive"})[0] == status


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=mark_fields(*(f"{kind}/{name}" for name in _COMMON_FIELDS)))
        for kind in KINDS
        if kind not in _UNUSED_KINDS
    ],
)
def test_entry_has_its_name_its_labels_and_the_indexes_of_the_servers(site: Site, tmp_path: Path, kind: str) -> None:
    documents = {key: document for situation, _ in list_cases() for key, document in situation.documents.items()}
    documents["exported-services"] = {"Name": "default", "Services": [{"Name": "api", "Consumers": [{"Peer": "east"}]}]}
    document = documents.get(kind) or create_certificate(tmp_path)
    site.clear()
    site.restore({"service-resolver": RESOLVER.documents["service-resolver"]})
    for team in ("blue", "red"):
        assert site.write(kind, document | {"Meta": {"team": team}, "CreateIndex": 10**9, "ModifyIndex": 10**9})[0] == 200
    entry = site.agent.http("GET", f"/v1/config/{kind}/{document['Name']}")
    assert entry["Meta"] == {"team": "red"}
    assert 0 < entry["CreateIndex"] < entry["ModifyIndex"] < 10**9


@mark_fields("api-gateway/Status", "http-route/Status", "tcp-route/Status")
@pytest.mark.parametrize(
    ("situation", "kind"), [(API_GATEWAY, "api-gateway"), (API_GATEWAY, "http-route"), (TCP_GATEWAY, "tcp-route")]
)
def test_servers_set_the_status(site: Site, situation: Situation, kind: str) -> None:
    change(site, situation, Row(f"{kind}/Status.Conditions.Type", "Written", ""))
    conditions = site.agent.http("GET", f"/v1/config/{kind}/{situation.documents[kind]['Name']}")["Status"]["Conditions"]
    assert "Accepted" in [each["Type"] for each in conditions]
    assert "Written" not in [each["Type"] for each in conditions]


_SET_BY_SERVERS: Final = {
    "Precedence": 1,
    "Type": "",
    "LegacyID": "8f246b77-f3e1-ff88-5b48-8ec93abf3e05",
    "LegacyCreateTime": "2020-01-02T03:04:05Z",
    "LegacyUpdateTime": "2020-01-02T03:04:05Z",
}
"""Fields of a source that describe the stored intention. A client may send them back, and as in Consul they are discarded."""


@mark_fields(*(f"service-intentions/Sources.{name}" for name in _SET_BY_SERVERS))
def test_servers_set_the_fields_that_describe_a_source(site: Site) -> None:
    site.clear()
    site.restore({"service-intentions": {"Name": "web", "Sources": [{"Name": "a", "Action": "allow", **_SET_BY_SERVERS}]}})
    sources = site.agent.http("GET", "/v1/config/service-intentions/web")["Sources"]
    assert sources == [{"Name": "a", "Action": "allow", "Precedence": 9, "Type": "consul"}]


def test_each_field_has_a_test() -> None:
    untested = [field for field in list_marks(*FIELDS) if field not in find_marked_tests()]
    assert not untested, f"add a row to cases.py, or to GAPS for a field without effect: {' '.join(untested)}"
