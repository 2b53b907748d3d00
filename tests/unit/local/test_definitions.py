"""Validation and defaults of definitions. The error texts are those of Consul 1.8.7."""

import pytest

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.local import definitions as d
from discovery.local.entries import FILE, REMOTE
from discovery.local.settings import Settings
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import ServiceAddress, Weights
from discovery.syntax.duration import Duration
from tests.framework.samples.invalid_definitions import INVALID_CHECKS, INVALID_SERVICES, SECOND


@pytest.mark.parametrize(("spec", "text"), INVALID_SERVICES)
def test_invalid_services_are_refused_with_consul_error(spec: ServiceSpec, text: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        d.validate_service(spec, REMOTE)
    assert (caught.value.text, caught.value.status) == (text, 400)


@pytest.mark.parametrize(("check", "text"), INVALID_CHECKS)
def test_invalid_checks_are_refused_with_consul_error(check: CheckSpec, text: str) -> None:
    with pytest.raises(InvalidRequest, match=r"^Invalid check: ") as caught:
        d.validate_checks([check], REMOTE)
    assert caught.value.text == f"Invalid check: {text}"


@pytest.mark.parametrize(
    "check",
    [
        CheckSpec(ttl=SECOND),
        CheckSpec(ttl=SECOND, interval=Duration(-1)),
        CheckSpec(alias_service="web"),
        CheckSpec(alias_service="web", interval=SECOND),
        CheckSpec(http="http://a/", tcp="a:1", interval=SECOND),
        CheckSpec(docker_container_id="c", args=["true"], interval=SECOND),
    ],
)
def test_valid_checks_are_accepted(check: CheckSpec) -> None:
    assert d.find_check_error(check) == ""


def test_unknown_check_status_is_refused_only_over_api() -> None:
    check = CheckSpec(ttl=SECOND, status="blue")
    with pytest.raises(InvalidRequest, match="Status for checks must 'passing', 'warning', 'critical'"):
        d.validate_checks([check], REMOTE)
    with pytest.raises(InvalidRequest, match="Bad check status"):
        d.validate_standalone_check(CheckSpec(name="c", ttl=SECOND, status="blue"), REMOTE)
    d.validate_checks([check], FILE)


REMOTE_REFUSED = "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
FILE_REFUSED = (
    "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true"
)


@pytest.mark.parametrize(
    ("source", "anywhere", "files", "refused"),
    [
        (REMOTE, False, False, REMOTE_REFUSED),
        (REMOTE, False, True, REMOTE_REFUSED),
        (REMOTE, True, False, None),
        (FILE, False, False, FILE_REFUSED),
        (FILE, False, True, None),
        (FILE, True, False, None),
    ],
)
@pytest.mark.parametrize("check", [CheckSpec(args=["x"]), CheckSpec(script_args=["x"]), CheckSpec(docker_container_id="c")])
def test_script_checks_require_permission(
    check: CheckSpec, source: str, anywhere: bool, files: bool, refused: str | None
) -> None:
    settings = Settings(node_name="n", enable_script_checks=anywhere, enable_local_script_checks=files)
    if refused is None:
        d.require_scripts_allowed(check, source, settings)
        return
    with pytest.raises(DiscoveryError) as caught:
        d.require_scripts_allowed(check, source, settings)
    assert (caught.value.text, caught.value.status) == (refused, 400)


def test_check_ids_are_numbered_if_service_has_several() -> None:
    ttl = CheckSpec(ttl=SECOND)
    assert [c.check_id for c in d.list_service_checks(ServiceSpec(id="w1", name="w", check=ttl))] == ["service:w1"]
    several = d.list_service_checks(
        ServiceSpec(name="w", check=ttl, checks=[CheckSpec(ttl=SECOND, check_id="own", name="mine"), ttl])
    )
    assert [(c.check_id, c.name) for c in several] == [
        ("service:w:1", "Service 'w' check"),
        ("own", "mine"),
        ("service:w:3", "Service 'w' check"),
    ]
    assert {c.service_id for c in several} == {"w"}


def test_empty_check_is_ignored_outside_of_list() -> None:
    assert d.list_service_checks(ServiceSpec(name="w", check=CheckSpec())) == []
    assert len(d.list_service_checks(ServiceSpec(name="w", checks=[CheckSpec()]))) == 1


@pytest.mark.parametrize(
    ("address", "given", "expected"),
    [
        ("", None, None),
        ("host.x", None, None),
        ("10.0.0.1", None, {"lan_ipv4": ("10.0.0.1", 80), "wan_ipv4": ("10.0.0.1", 80)}),
        ("fe80::1", None, {"lan_ipv6": ("fe80::1", 80), "wan_ipv6": ("fe80::1", 80)}),
        ("10.0.0.9", {"lan_ipv4": ("1.2.3.4", 5)}, {"lan_ipv4": ("1.2.3.4", 5), "wan_ipv4": ("10.0.0.9", 80)}),
    ],
)
def test_ip_address_is_added_to_tagged_addresses(
    address: str, given: dict[str, tuple[str, int]] | None, expected: dict[str, tuple[str, int]] | None
) -> None:
    tagged = {key: ServiceAddress(*value) for key, value in given.items()} if given else None
    service = d.create_node_service(ServiceSpec(name="w", port=80, address=address, tagged_addresses=tagged))
    found = service.tagged_addresses
    actual = {key: (value.address, value.port) for key, value in found.items()} if found else None
    assert actual == expected


def test_weights_default_to_one_only_if_missing() -> None:
    assert d.create_node_service(ServiceSpec(name="w")).weights == Weights(1, 1)
    assert d.create_node_service(ServiceSpec(name="w", weights=Weights(5))).weights == Weights(5, 0)
