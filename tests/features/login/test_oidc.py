"""Logins with OpenID Connect through a client agent, at a provider that can misbehave."""

import asyncio
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from discovery.base.errors import InvalidRequest
from discovery.features.login.methods import pending_logins, signing_keys
from discovery.features.login.methods.config import check_method, read_oidc_config
from discovery.features.login.methods.json_client import ProviderUnavailable
from discovery.features.login.methods.pending_logins import PendingLogin, PendingLogins
from discovery.model.acl import AuthMethod
from discovery.syntax.duration import Duration
from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, Cluster, background, running
from tests.framework.waiting import until

from .providers import Signer
from .sso import (
    ACL,
    REDIRECT,
    ROOT,
    SECRET,
    SECRET_PART,
    FakeProvider,
    build_method,
    call,
    create_method,
    read_query,
    run_fake_provider,
)

pytestmark = pytest.mark.processes("real clock")
ANN = "token created via OIDC login of ann@example.com"


@pytest.fixture(scope="module")
def running_provider(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeProvider]:
    with run_fake_provider(tmp_path_factory.mktemp("provider")) as provider:
        yield provider


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("oidc")
    cluster = Cluster(directory, 1, clients=1, flags=[ACL, "-ui", "-hcl=enable_debug = true"])
    cluster.servers[0].flags += ('-hcl=history { retention = "1h" }',)
    cluster.clients[0].flags += (f'-hcl=audit {{ enabled = true sink "file" {{ path = "{directory}/audit.json" }} }}',)
    with running(cluster):
        yield cluster


@pytest.fixture
def provider(running_provider: FakeProvider) -> FakeProvider:
    running_provider.reset()
    return running_provider


@pytest.fixture
def agent(cluster: Cluster, provider: FakeProvider) -> Agent:
    """Return the client agent. The method `sso` is new, and has no tokens."""
    create_method(cluster.clients[0], describe(provider))
    return cluster.clients[0]


def describe(provider: FakeProvider, name: str = "sso", **config: Any) -> dict[str, Any]:
    return build_method(f"{provider.url}/tenant", provider.ca, name, **config)


def request_url(agent: Agent, **fields: Any) -> tuple[int, Any]:
    return call(agent, "POST", "acl/oidc/auth-url", {"AuthMethod": "sso", "RedirectURI": REDIRECT, "ClientNonce": "n"} | fields)


def begin(agent: Agent, provider: FakeProvider, **fields: Any) -> dict[str, str]:
    """Return the body of a valid callback."""
    status, reply = request_url(agent, **fields)
    assert status == 200, reply
    return {"AuthMethod": "sso", "ClientNonce": "n", **provider.authorize(reply["AuthURL"])}


def finish(agent: Agent, body: dict[str, str]) -> tuple[int, Any]:
    return call(agent, "POST", "acl/oidc/callback", body)


def assert_refused(agent: Agent, body: dict[str, str], reason: str, status: int = 403) -> None:
    tokens = call(agent, "GET", "acl/tokens", token=ROOT)
    result = finish(agent, body)
    assert (result[0], reason in result[1]) == (status, True), result
    assert SECRET_PART not in result[1]
    assert call(agent, "GET", "acl/tokens", token=ROOT) == tokens


def test_group_becomes_a_role_and_history_names_the_person(agent: Agent, provider: FakeProvider) -> None:
    token = finish(agent, begin(agent, provider, Meta={"host": "a"}))[1]
    assert ([role["Name"] for role in token["Roles"]], token["Description"]) == (["ops"], ANN + ': {"host":"a"}')
    assert token["ExpirationTime"]
    assert call(agent, "PUT", "acl/token", {}, token["SecretID"])[0] == 403
    agent.http("POST", f"/v1/acl/logout?token={token['SecretID']}")
    until(lambda: ANN in str(call(agent, "GET", "history/objects?kind=token", token=ROOT)), "the author in the history")


def test_token_name_format_names_the_person(agent: Agent, provider: FakeProvider) -> None:
    create_method(agent, describe(provider, ClaimMappings={"name": "name"}) | {"TokenNameFormat": "${value.name}"})
    provider.user["name"] = "Ann \x1bLee"
    token = finish(agent, begin(agent, provider))[1]
    assert (token["Name"], token["Description"]) == ("Ann Lee", "token created via OIDC login of Ann Lee")


def test_url_has_the_parameters_of_the_flow(agent: Agent, provider: FakeProvider) -> None:
    create_method(agent, describe(provider, OIDCACRValues=["mfa", "pin"]))
    first, second = (read_query(request_url(agent)[1]["AuthURL"]) for _ in range(2))
    assert all(first.pop(name) != second[name] for name in ("state", "nonce", "code_challenge"))
    assert first == {
        "response_type": "code",
        "client_id": "discovery",
        "redirect_uri": REDIRECT,
        "scope": "openid email groups",
        "code_challenge_method": "S256",
        "acr_values": "mfa pin",
    }


def test_state_works_only_once(agent: Agent, provider: FakeProvider) -> None:
    body = begin(agent, provider)
    assert finish(agent, body)[0] == 200
    assert_refused(agent, body, "the state is unknown")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"ClientNonce": "other"}, "ClientNonce is not"),
        ({"ClientNonce": ""}, "ClientNonce is not"),
        ({"AuthMethod": "second"}, "another auth method"),
        ({"Issuer": "https://other.example.com"}, "another issuer"),
        ({"Code": "guessed"}, "status 400 (invalid_grant)"),
    ],
)
def test_altered_callback_fails_and_ends_the_login(agent: Agent, provider: FakeProvider, change: Any, reason: str) -> None:
    create_method(agent, describe(provider, "second"))
    body = begin(agent, provider)
    assert_refused(agent, body | change, reason)
    assert_refused(agent, body, "the state is unknown")


def test_code_of_another_login_fails(agent: Agent, provider: FakeProvider) -> None:
    assert_refused(agent, begin(agent, provider) | {"Code": begin(agent, provider)["Code"]}, "invalid_grant")


def test_login_that_began_without_nonce_fails_with_one(agent: Agent, provider: FakeProvider) -> None:
    assert_refused(agent, begin(agent, provider, ClientNonce=""), "ClientNonce is not")


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("claims", {"aud": "other"}, 'claim "aud"'),
        ("claims", {"aud": ["discovery", "other"], "azp": "other"}, 'claim "azp"'),
        ("claims", {"iss": "https://other.example.com"}, 'claim "iss"'),
        ("claims", {"exp": 1000}, 'claim "exp"'),
        ("claims", {"nonce": "other"}, 'claim "nonce"'),
        ("claims", {"nonce": None}, 'claim "nonce"'),
        ("claims", {"sub": None}, 'claim "sub" is missing'),
        ("forger", "none", "the signature algorithm is 'none'"),
        ("forger", "HS256", "the signature algorithm is 'HS256'"),
        ("forger", Signer(), "no known key"),
        ("user", {"sub": "2", "groups": ["ops"]}, 'claim "sub" of the UserInfo'),
        ("user", {}, "unexpected status 401"),
        ("user", {"sub": "1", "groups": ["sales"]}, "no binding rule"),
    ],
)
def test_unacceptable_identity_gets_no_token(agent: Agent, provider: FakeProvider, name: str, value: Any, reason: str) -> None:
    setattr(provider, name, value)
    assert_refused(agent, begin(agent, provider), reason)


@pytest.mark.parametrize(
    ("source", "claims", "user", "reason"),
    [
        ("groups", {"_claim_names": {"groups": "src1"}}, {}, 'claim "groups" only as a reference'),
        ("/org/groups", {}, {"_claim_names": {"org": "src1"}}, 'claim "/org/groups" only as a reference'),
        ("/org/groups", {"org": {"name": "a"}}, {"org": {"groups": ["guests"]}}, "no binding rule"),
    ],
)
def test_groups_that_are_elsewhere_do_not_count_as_none(
    agent: Agent, provider: FakeProvider, source: str, claims: Any, user: Any, reason: str
) -> None:
    create_method(agent, describe(provider, ListClaimMappings={source: "groups"}))
    rule = {"AuthMethod": "sso", "Selector": '"guests" not in list.groups', "BindType": "role", "BindName": "ops"}
    agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)
    provider.claims, provider.user = claims, {"sub": "1"} | user
    assert_refused(agent, begin(agent, provider), reason)


def test_id_token_with_all_mapped_claims_needs_no_user_info(agent: Agent, provider: FakeProvider) -> None:
    provider.claims, provider.user = {"groups": ["ops"], "email": "ann@example.com", "_claim_names": {"other": "src1"}}, {}
    status, token = finish(agent, begin(agent, provider))
    assert status == 200, token
    assert token["Description"] == ANN


def test_user_info_does_not_replace_claims_of_the_id_token(agent: Agent, provider: FakeProvider) -> None:
    provider.claims = {"groups": []}
    assert_refused(agent, begin(agent, provider), "no binding rule")


def test_claim_that_the_provider_omits_is_absent_for_selectors(agent: Agent, provider: FakeProvider) -> None:
    create_method(agent, describe(provider, ClaimMappings={"team": "team"}))
    rule = {"AuthMethod": "sso", "Selector": '"team" in value or "groups" in list', "BindType": "role", "BindName": "ops"}
    agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)
    provider.claims, provider.user = {}, {"sub": provider.user["sub"]}
    assert_refused(agent, begin(agent, provider), "no binding rule")
    provider.user["team"] = ""
    assert finish(agent, begin(agent, provider))[0] == 200


def test_expired_token_does_not_hinder_a_login(agent: Agent, provider: FakeProvider) -> None:
    url = call(agent, "POST", "acl/oidc/auth-url", {"AuthMethod": "sso", "RedirectURI": REDIRECT}, "expired")[1]["AuthURL"]
    assert call(agent, "POST", "acl/oidc/callback", {"AuthMethod": "sso", **provider.authorize(url)}, "expired")[0] == 200


def test_bound_audiences_apply_in_addition(agent: Agent, provider: FakeProvider) -> None:
    create_method(agent, describe(provider, BoundAudiences=["company"]))
    assert_refused(agent, begin(agent, provider), "BoundAudiences")


def test_only_listed_redirect_uris_are_accepted(agent: Agent, provider: FakeProvider) -> None:
    create_method(agent, describe(provider, AllowedRedirectURIs=[REDIRECT, "https://ui.example.com/cb"]))
    for uri in ("http://localhost:1/oidc/callback", "http://localhost/oidc/callback", "https://ui.example.com/cb"):
        assert request_url(agent, RedirectURI=uri)[0] == 200
    for uri in (
        *(REDIRECT + suffix for suffix in ("/", "?a", "#a", "/../x", "\n")),
        *(f"http://{host}/oidc/callback" for host in ("example.com", "localhost:1@example.com", "localhost.example.com:8550")),
        "https://ui.example.com:444/cb",
        "http://ui.example.com/cb",
    ):
        assert request_url(agent, RedirectURI=uri)[0] == 400, uri


def test_incomplete_or_long_request_is_invalid(agent: Agent, provider: FakeProvider) -> None:
    for fields in ({"AuthMethod": ""}, {"RedirectURI": ""}, {"ClientNonce": "n" * 2000}, {"Meta": {"a": "b" * 2000}}):
        assert request_url(agent, **fields)[0] == 400
    assert_refused(agent, begin(agent, provider) | {"Code": ""}, "no Code is set", 400)


def test_each_type_has_its_own_endpoints(agent: Agent, provider: FakeProvider) -> None:
    id_token = provider.signers[0].sign(iss=f"{provider.url}/tenant", aud="discovery", sub="1", groups=["ops"])
    assert call(agent, "POST", "acl/login", {"AuthMethod": "sso", "BearerToken": id_token})[0] == 400
    call(agent, "PUT", "acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": {"JWKSURL": provider.url}}, ROOT)
    assert request_url(agent, AuthMethod="ci")[0] == 400
    # The page of a person whose token has expired still sends it.
    for token in ("", "expired"):
        methods = call(agent, "GET", "acl/oidc/methods", token=token)[1]
        assert {"Name": "sso", "DisplayName": "Example"} in methods
        assert "ci" not in [method["Name"] for method in methods]


def test_change_of_the_method_ends_its_logins(agent: Agent, provider: FakeProvider) -> None:
    changed, deleted = begin(agent, provider), begin(agent, provider)
    call(agent, "PUT", "acl/auth-method/sso", describe(provider, OIDCScopes=[]), ROOT)
    assert_refused(agent, changed, "the method has changed")
    call(agent, "DELETE", "acl/auth-method/sso", token=ROOT)
    assert_refused(agent, deleted, "not found")


def test_method_replaced_during_the_exchange_creates_no_token(agent: Agent, provider: FakeProvider) -> None:
    provider.hangs = True
    with background() as pool:
        login = pool.submit(finish, agent, begin(agent, provider))
        until(lambda: provider.waiting, "the exchange")
        create_method(agent, describe(provider))
        provider.hangs = False
        assert "has changed during the login" in login.result()[1]


@pytest.mark.parametrize("key_id", ["first", "second"])
def test_login_works_at_once_after_a_rotation(agent: Agent, provider: FakeProvider, key_id: str) -> None:
    assert finish(agent, begin(agent, provider))[0] == 200
    provider.signers = [Signer(key_id)]
    assert finish(agent, begin(agent, provider))[0] == 200


def test_hanging_provider_delays_nothing_and_holds_few_requests(cluster: Cluster, agent: Agent, provider: FakeProvider) -> None:
    provider.hangs = True
    with background(33) as pool:
        logins = [pool.submit(finish, agent, begin(agent, provider)) for _ in range(32)]
        until(lambda: provider.waiting == 32, "the exchanges")
        assert call(agent, "PUT", "kv/a", b"1", ROOT) == (200, True)
        assert_refused(agent, begin(agent, provider), "too many logins", 429)
        logins.append(pool.submit(finish, agent, begin(cluster.servers[0], provider)))
        until(lambda: provider.waiting == 33, "the exchange of another client")
        assert not any(login.done() for login in logins)
        provider.hangs = False
        assert {login.result()[0] for login in logins} == {200}
    assert finish(agent, begin(agent, provider))[0] == 200


def test_unavailable_provider_is_status_503(agent: Agent, provider: FakeProvider) -> None:
    provider.status = 502
    assert_refused(agent, begin(agent, provider), "is unavailable", 503)
    create_method(agent, describe(provider, OIDCDiscoveryURL="https://127.0.0.1:1"))
    assert request_url(agent)[0] == 503


@pytest.mark.parametrize(
    ("metadata", "statuses"),
    [
        ({"token_endpoint_auth_methods_supported": ["client_secret_post"]}, [200, 200]),
        ({"authorization_endpoint": "javascript:alert(1)"}, [403]),
        ({"token_endpoint": "http://127.0.0.1:1/token"}, [200, 403]),
    ],
)
def test_metadata_decides_how_the_secret_is_sent(agent: Agent, tmp_path: Path, metadata: Any, statuses: list[int]) -> None:
    with run_fake_provider(tmp_path) as provider:
        provider.metadata = metadata
        create_method(agent, describe(provider))
        assert request_url(agent)[0] == statuses[0]
        assert [finish(agent, begin(agent, provider))[0] for _ in statuses[1:]] == statuses[1:]


def test_secret_needs_acl_write(agent: Agent, provider: FakeProvider) -> None:
    agent.http("PUT", f"/v1/acl/policy?token={ROOT}", {"Name": "auditor", "Rules": 'acl = "read"'})
    reader = agent.http("PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": "auditor"}]})["SecretID"]
    create_method(agent, describe(provider, oidcclientsecret=SECRET))
    for query in ("", "?stale", "?cached", "?index=1"):
        assert call(agent, "GET", f"acl/auth-method/sso{query}", token=ROOT)[1]["Config"]["OIDCClientSecret"] == SECRET
        status, shown = call(agent, "GET", f"acl/auth-method/sso{query}", token=reader)
        assert (status, SECRET_PART in str(shown)) == (200, False)
    assert call(agent, "PUT", "acl/auth-method/sso", shown, ROOT)[0] == 400
    for path in ("acl/auth-methods", "history/objects"):
        assert SECRET_PART not in str(agent.http("GET", f"/v1/{path}?token={ROOT}"))


def test_command_ignores_foreign_redirects(agent: Agent, provider: FakeProvider, tmp_path: Path) -> None:
    flags = ("-type=oidc", "-method=sso", "-token-sink-file=sink", "-oidc-callback-listen-addr=localhost:0")
    variables = {"BROWSER": f"sh -c 'echo \"$0\" >{tmp_path}/new && mv {tmp_path}/new {tmp_path}/url' %s"}
    with command_line.start(
        "login", *flags, address=f"{agent.address}:{HTTP_PORT}", directory=tmp_path, variables=variables
    ) as command:
        try:
            url = until((tmp_path / "url").read_text, "the browser").strip()
            own, foreign = provider.authorize(url), begin(agent, provider)
            for fields, status in ((foreign, 400), (own, 200)):
                params = {"state": fields["State"], "code": fields["Code"]}
                assert httpx.get(read_query(url)["redirect_uri"], params=params, trust_env=False).status_code == status
            out, err = command.communicate(timeout=30)
        finally:
            command.kill()
    assert (command.returncode, out, url in err, own["Code"] in err) == (0, "", True, False)
    assert call(agent, "GET", "acl/token/self", token=(tmp_path / "sink").read_text())[1]["Description"] == ANN


def test_logs_and_archives_have_no_secret_or_code(cluster: Cluster, agent: Agent, provider: FakeProvider, tmp_path: Path) -> None:
    server = cluster.servers[0]
    flags = ("-duration=1s", "-interval=1s", "-capture=logs", "-capture=agent", f"-output={tmp_path}/debug", f"-token={ROOT}")

    def log_in(command: subprocess.Popen[str]) -> bool:
        body = begin(agent, provider)
        agent.http("GET", f"/ui/oidc/callback?state={body['State']}&code={body['Code']}")
        assert finish(agent, begin(agent, provider) | {"Code": body["Code"]})[0] == 403
        assert finish(agent, body)[0] == 200
        return command.poll() is not None

    def record() -> str:
        """Return the content of an archive, or nothing if a busy machine has completed no login in its second."""
        with command_line.start("debug", *flags, address=f"{server.address}:{HTTP_PORT}") as command:
            until(lambda: log_in(command), "the archive")
            assert command.returncode == 0, command.communicate()
        with tarfile.open(path := next(tmp_path.glob("debug*.gz"))) as archive:
            text = b"".join(file.read() for file in map(archive.extractfile, archive) if file).decode(errors="replace")
        path.unlink()
        return text if "claims of a login" in text else ""

    archived = until(record, "an archive with a login")
    audit = "".join(path.read_text() for path in server.log_file.parent.glob("audit*"))
    assert "code=<hidden>" in audit
    for text in (archived, audit, server.log(), agent.log()):
        assert not [secret for secret in (SECRET_PART, "eyJ", "Traceback", *provider.codes) if secret in text]


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        *(({name: None}, f"'{name}' must be set") for name in ("OIDCDiscoveryURL", "OIDCClientID", "OIDCClientSecret")),
        ({"AllowedRedirectURIs": []}, "'AllowedRedirectURIs' must be set"),
        ({"JWKSURL": "https://a"}, "'JWKSURL' must not be set"),
        ({"JWTValidationPubKeys": ["a"]}, "'JWTValidationPubKeys' must not be set"),
        ({"OIDCDiscoveryURL": "http://a"}, "URL with https"),
        ({"JWTSupportedAlgs": ["none"]}, "Invalid supported algorithm"),
        ({"OIDCClientUsePKCE": False}, "all logins use PKCE"),
        ({"OIDCScope": ["a"]}, "unknown field"),
        ({}, "MaxTokenTTL must be set"),
    ],
)
async def test_invalid_settings_are_refused(config: dict[str, Any], reason: str) -> None:
    settings = build_method("https://a", "", **config)["Config"]
    with pytest.raises(InvalidRequest, match=reason):
        await check_method(AuthMethod(type="oidc", config=settings, max_token_ttl=Duration.parse("1h") if config else None))


@pytest.mark.parametrize("unset", [None, "", [], {}])
async def test_unset_setting_of_a_later_consul_is_ignored(unset: object) -> None:
    settings = build_method("https://a", "", OIDCLogoutURL=unset)["Config"]
    method = AuthMethod(type="oidc", config=settings, max_token_ttl=Duration.parse("1h"))
    await check_method(method)
    assert read_oidc_config(method).discovery_url == "https://a"


async def test_waiting_logins_share_one_failed_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    urls = []

    async def fail(url: str, _ca: str) -> None:
        urls.append(url)
        await asyncio.sleep(0)
        raise ProviderUnavailable(url, "timeout")

    monkeypatch.setattr(signing_keys, "request_json", fail)
    keys = signing_keys.RemoteKeys("https://a", "", is_discovery=True)
    results = await asyncio.gather(*(keys.get() for _ in range(5)), return_exceptions=True)
    assert (len(urls), set(map(type, results))) == (1, {ProviderUnavailable})
    monkeypatch.setattr(signing_keys, "_MIN_AGE_SECONDS", -1)
    await asyncio.gather(keys.get(), return_exceptions=True)
    assert len(urls) == 2


def add_login(logins: PendingLogins, client: str, state: str, now: float = 0) -> None:
    empty = dict.fromkeys(("redirect_uri", "client_nonce", "meta", "nonce", "code_verifier"), "")
    logins.add(PendingLogin(method=AuthMethod(), client=client, state=state, started_at=now, **empty))


@pytest.mark.parametrize(("clients", "kept"), [(1, pending_logins.MAX_LOGINS_OF_CLIENT), (30, pending_logins.MAX_LOGINS - 1)])
def test_flood_of_logins_replaces_only_its_own(clients: int, kept: int) -> None:
    logins, states = PendingLogins(), [str(number) for number in range(12_000)]
    add_login(logins, "ann", "early")
    for state in states:
        add_login(logins, str(int(state) % clients), state)
    assert logins.take("early", 0)
    assert sum(logins.take(state, 0) is not None for state in states) == kept


def test_login_expires_after_ten_minutes() -> None:
    logins = PendingLogins()
    for state in "abc":
        add_login(logins, "ann", state)
    assert (logins.take("a", 599) is None, logins.take("b", 601) is None) == (False, True)
    add_login(logins, "bob", "d", 601)
    assert logins.take("c", 0) is None
