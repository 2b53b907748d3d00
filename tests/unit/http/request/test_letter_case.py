"""Field names may have any letter case, at every depth of every request body and in the free-form blocks of files."""

import json
from collections.abc import Callable, Mapping
from typing import Any, get_args, get_origin

import msgspec
import pytest

from discovery.config.audit import read_audit_sinks
from discovery.features.login.methods.config import JwtConfig, KubernetesConfig, read_jwt_config, read_kubernetes_config
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entry_body import decode_entry
from discovery.features.mesh.envoy.values import get_setting
from discovery.features.watches.validation import read_watches
from discovery.http.request.json_body import FieldRules, unwrap_optional
from discovery.model.acl import AuthMethod
from discovery.model.mesh.central_merge import merge_defaults
from discovery.model.records import NodeService, Proxy
from tests.unit.config.helpers import load_options

from .decoders import find_decoders

Spelling = Callable[[str], str]
spellings = pytest.mark.parametrize("spell", [str.lower, str.upper, str.capitalize])


def fill(kind: Any, spell: Spelling, rules: Mapping[type, FieldRules], outer: tuple[type, ...] = ()) -> Any:
    """Return a JSON value of this type that has all fields at all depths."""
    kind = unwrap_optional(kind)
    if get_origin(kind) is list:
        return [fill(get_args(kind)[0], spell, rules, outer)]
    if get_origin(kind) is dict:
        return {"Key": fill(get_args(kind)[1], spell, rules, outer)}
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind not in outer:
        fields = [field for field in msgspec.structs.fields(kind) if field.name not in rules.get(kind, FieldRules()).hidden]
        return {spell(field.encode_name): fill(field.type, spell, rules, (*outer, kind)) for field in fields}
    return {str: "Text", int: 1, bool: True}.get(kind)


@spellings
def test_request_bodies(spell: Spelling) -> None:
    decoders = find_decoders()
    assert len(decoders) > 20
    for decoder in decoders:
        usual, other = (fill(decoder._record_type, each, decoder._rules) for each in (str, spell))
        assert decoder.convert(other) == decoder.convert(usual)


@spellings
def test_configuration_entries(spell: Spelling) -> None:
    for kind, record in KINDS.items():
        usual, other = (json.dumps({**fill(record, each, {}), each("Kind"): kind}).encode() for each in (str, spell))
        assert decode_entry(other) == decode_entry(usual)


@spellings
def test_settings_of_auth_methods(spell: Spelling) -> None:
    jwt = read_jwt_config(AuthMethod(config=fill(JwtConfig, spell, {})))
    assert (jwt.public_keys, jwt.value_claims) == (["Text"], {"Key": "Text"})
    assert read_kubernetes_config(AuthMethod(config=fill(KubernetesConfig, spell, {}))).token == "Text"


def test_own_setting_of_a_proxy_replaces_the_central_one() -> None:
    service = NodeService(service="web", proxy=Proxy(config={"Bind_Address": "own"}))
    entries = {("proxy-defaults", "global"): {"Config": {"bind_address": "central"}}, ("service-defaults", "web"): {}}
    assert get_setting(merge_defaults(service, entries).config, "bind_address") == "own"


def test_blocks_of_files() -> None:
    options = load_options(
        'watches = [{ Type = "key" KEY = "a" handler_type = "http" Http_Handler_Config { Path = "http://a" } }]'
        ' audit { enabled = true sink "a" { PATH = "/a" } }'
    )
    assert len(read_watches(options)) == 1
    assert read_audit_sinks(options)[0].path == "/a"
