"""Client for HashiCorp Vault as the CA. Only this module needs the extra `vault`.

A *mount* is one instance of Vault's PKI secrets engine. It holds a private key, and signs with it. The root mount signs the
certificate of the intermediate mount, which signs the leaf certificates. Paths and permissions are those of Consul's provider.

A key is created only if Vault has said that the mount has none that can sign, or if the intermediate is due. Any other error says
nothing about the keys. Since Vault 1.11, each new key stays in the mount, so a renewal that has failed continues at that step.

Source: Vault's HTTP API of the PKI secrets engine; `builtin/logical/pki` in its source; responses of Vault 1.1.3 and 2.0.1.
"""

import asyncio
import re
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import requests
from hvac.adapters import RawAdapter
from requests.adapters import HTTPAdapter

from discovery.api_client.tls_context import create_client_context
from discovery.base.redaction import Redactor
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import ca_uri, common_name, service_uri, trust_domain
from discovery.features.mesh.ca.roots import needs_intermediate
from discovery.features.mesh.ca.settings import CaSettings, Mount, VaultRefused, VaultSettings, VaultUnavailable
from discovery.features.mesh.schema import CaRoot, IssuedCertificate
from discovery.tasks import ThreadPool, runtime

_ROLE: Final = "discovery-leaf"
"""Name of the Vault role that signs leaf certificates.

Consul's role `leaf-cert` is not used, because it copies all names from the request, so a service could get a server's name.
"""
_ROOT_NAME: Final = "Vault CA Primary Cert"
_KUBERNETES_TOKEN: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")
_REQUEST_SECONDS: Final = 5.0
_KEY_SECONDS: Final = 60.0
"""Timeout of a request that creates a key."""
_MAX_RENEWAL_SECONDS: Final = 3600.0
_THREADS: Final = 8
_UNAVAILABLE: Final = (412, 429, 500, 501, 502, 503, 504)
_NO_KEY: Final = re.compile(
    # Before Vault 1.11: a new mount, one that awaits the certificate for its new key, and a certificate for another key.
    "backend must be configured with a CA certificate|stored CA information not able to be parsed"
    "|could not find an existing private key|does not match private key"
    # Since then: no default issuer, one without a key, and a revoked one.
    "|no default issuer|unable to fetch corresponding key|requested usage issuing-certificates"
)
"""Texts with which Vault says that a mount has no usable key. Their status is 400 or 500, as for a failure of its storage."""
_BACKDATING: Final = "30s"
"""Vault backdates a new CA by this much, and a current one rejects a certificate that would begin before its issuer."""
_POOL: Final = ThreadPool("vault", _THREADS)


class _NoKey(VaultRefused):
    """Vault's statement that a mount has no usable key."""


class _TlsAdapter(HTTPAdapter):
    """Connections that trust only the configured CAs, or else those of the system. Raises `OSError`."""

    def __init__(self, settings: VaultSettings) -> None:
        super().__init__(pool_maxsize=_THREADS)
        context = create_client_context(
            ca_file=settings.ca_file,
            ca_path=settings.ca_path,
            cert_file=settings.cert_file,
            key_file=settings.key_file,
            verify=not settings.skips_verification,
        )
        if settings.skips_verification:
            # urllib3 would print this between the lines of the log, which may be JSON.
            warnings.filterwarnings("ignore", "Unverified HTTPS request")
        self._options = {
            "ssl_context": context,
            "cert_reqs": context.verify_mode,
            "server_hostname": settings.server_name or None,
        }

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> tuple[Any, Any]:
        return super().build_connection_pool_key_attributes(request, verify, cert)[0], self._options

    def cert_verify(self, conn: Any, url: Any, verify: Any, cert: Any) -> None:
        """Do nothing. The base class would add the CAs of the package `certifi`."""


class Vault:
    """Client for one set of settings. Call its other methods through `run`. They raise `VaultUnavailable` or `VaultRefused`."""

    def __init__(self, settings: CaSettings) -> None:
        assert settings.vault is not None
        self.settings = settings
        self._vault = settings.vault
        self._token = settings.vault.token
        self._login_lock = threading.Lock()
        self._session: requests.Session | None = None
        self._requests: dict[str, tuple[str, str]] = {}
        """Result of `create_request` that has no certificate yet, by the id of the cluster."""
        self._certificate: tuple[str, str] | None = None
        """Arguments of a `set_intermediate` that has not finished."""

    async def run[*Arguments, T](
        self, method: Callable[[*Arguments], T], *args: *Arguments, seconds: float = 2 * _KEY_SECONDS
    ) -> T:
        """Call `method` in a thread. Raises `VaultUnavailable` after `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                return await _POOL.run(method, *args)
        except TimeoutError:
            raise VaultUnavailable(self._vault.address, f"no response within {seconds:.0f} s") from None

    # --- Requests and the token ---------------------------------------------------------------------------------------

    def _send(
        self, method: str, path: str, namespace: str, body: object, token: str, *, is_retry: bool = False
    ) -> requests.Response:
        try:
            if (session := self._session) is None:
                session = requests.Session()
                session.mount("https://", _TlsAdapter(self._vault))
                self._session = session
        except (OSError, ValueError) as error:
            raise VaultRefused(f"TLS files for Vault not read, check CAFile, CAPath, CertFile and KeyFile: {error}") from None
        timeout = (_REQUEST_SECONDS, _KEY_SECONDS if path.endswith("/generate/internal") else _REQUEST_SECONDS)
        adapter = RawAdapter(self._vault.address, token, timeout=timeout, session=session, namespace=namespace)
        try:
            response: requests.Response = adapter.request(method, f"/v1/{quote(path)}", json=body, raise_exception=False)
        except (OSError, ValueError) as error:
            # The next request reads the TLS files again, which may have been renewed.
            self._session = None
            cause: BaseException = error
            while cause.__context__ is not None:
                cause = cause.__context__
            # A server may close a connection just as it is reused. Only a read is safe to repeat (RFC 9112, section 9.3.1).
            if method == "GET" and not is_retry and isinstance(cause, BrokenPipeError | ConnectionResetError):
                return self._send(method, path, namespace, body, token, is_retry=True)
            raise VaultUnavailable(self._vault.address, self._redact(str(cause))) from None
        if response.status_code in (400, 500) and _NO_KEY.search(response.text):
            raise _NoKey(f"Vault has no usable key for {path}: {self._describe(response)}")
        if response.status_code in _UNAVAILABLE:
            raise VaultUnavailable(self._vault.address, self._describe(response))
        return response

    def _request(self, method: str, path: str, namespace: str, body: object = None) -> requests.Response:
        if token := self._token:
            response = self._send(method, path, namespace, body, token)
            if response.status_code != 403 or self._vault.login is None:
                return response
            # Vault also returns 403 for what the policy forbids. A login would not help, and may use up an AppRole's secret ID.
            if self._send("GET", "auth/token/lookup-self", self._vault.namespace, None, token).status_code != 403:
                return response
        with self._login_lock:
            if self._token == token:
                self._log_in()
        return self._send(method, path, namespace, body, self._token)

    def _call(self, mount: Mount, path: str, body: object = None, *needed: str) -> dict[str, Any]:
        """Send `body` to a path of a mount, or read the path if there is no body, and return the data of the response.

        Raises `VaultRefused` unless each field in `needed` is a text.
        """
        path = f"{mount.path}/{path}"
        return self._decode(self._request("GET" if body is None else "POST", path, mount.namespace, body), path, *needed)

    def _decode(self, response: requests.Response, path: str, *needed: str) -> dict[str, Any]:
        if not response.ok:
            advice = "; check the token and its policy" if response.status_code == 403 else ""
            raise VaultRefused(f"Vault rejected the request for {path}: {self._describe(response)}{advice}")
        try:
            document = response.json() if response.content else {}
            data = dict(document.get("auth") or document.get("data") or {})
            if all(isinstance(data[name], str) for name in needed):
                return data
        except ValueError, TypeError, KeyError, AttributeError:
            pass
        raise VaultRefused(f"the response for {path} is not one of Vault: check Address")

    def _describe(self, response: requests.Response) -> str:
        try:
            text = " ".join(" ".join(response.json()["errors"]).split())
        except ValueError, TypeError, KeyError:
            text = response.reason
        return f"{self._redact(text):.300} (status {response.status_code})"

    def _redact(self, text: str) -> str:
        params = self._vault.login.params.values() if self._vault.login is not None else ()
        return Redactor([self._token, *map(str, params)])(text)

    def _log_in(self) -> None:
        login = self._vault.login
        assert login is not None
        params = dict(login.params)
        if login.type == "kubernetes" and not params.get("jwt"):
            try:
                params["jwt"] = _KUBERNETES_TOKEN.read_text().strip()
            except OSError as error:
                raise VaultRefused(f"token of the service account not read, set jwt in AuthMethod.Params: {error}") from None
        response = self._send("POST", login.path, self._vault.namespace, params, "")
        self._token = self._decode(response, login.path, "client_token")["client_token"]

    def renew_token(self) -> float:
        """Extend the life of the token, if Vault allows it. Return the seconds until the next renewal."""
        own = Mount("auth/token", self._vault.namespace)
        token = self._call(own, "lookup-self")
        seconds = token.get("ttl") or 0
        if token.get("renewable"):
            seconds = self._call(own, "renew-self", {}).get("lease_duration") or 0
        elif not seconds:
            return _MAX_RENEWAL_SECONDS
        return min(max(float(seconds) / 3, 1.0), _MAX_RENEWAL_SECONDS)

    # --- Mounts -------------------------------------------------------------------------------------------------------

    def _open_mount(self, mount: Mount, lifetime: int) -> str:
        """Create a mount if it is missing. Return its certificate, or an empty text.

        The paths `ca/pem` and `ca_chain` are of no use, because they turn each error into an empty response (`pathFetchRead`).
        """
        path = f"{mount.path}/cert/ca"
        try:
            response = self._request("GET", path, mount.namespace)
        except _NoKey:
            return ""
        if response.status_code == 404 and "no handler for route" in response.text:
            body = {"type": "pki", "description": "Mesh CA", "config": {"max_lease_ttl": _ttl(lifetime)}}
            self._call(Mount("sys/mounts", mount.namespace), mount.path, body)
            return ""
        # This is a mount without a certificate before Vault 1.11. A proxy's 404 has another body.
        if response.status_code == 404 and response.text.strip() == '{"errors":[]}':
            return ""
        return str(self._decode(response, path, "certificate")["certificate"])

    def _describe_key(self, kind: str, cluster_id: str) -> dict[str, object]:
        return {**_name_ca(kind, cluster_id), "key_type": self.settings.key_type, "key_bits": self.settings.key_bits}

    # --- Root ---------------------------------------------------------------------------------------------------------

    def open_root(self, cluster_id: str) -> CaRoot:
        """Return the root, and create it if there is none.

        If another CA has signed it, `root_cert` includes that chain.
        """
        mount = self._vault.root
        lifetime = self.settings.root_ttl
        certificate = self._open_mount(mount, lifetime)
        if not certificate:
            body = {**self._describe_key("pri", cluster_id), "ttl": _ttl(lifetime)}
            certificate = self._call(mount, "root/generate/internal", body, "certificate")["certificate"]
        chain = certificates.join_certificates(
            certificate, self._call(mount, "cert/ca_chain", None, "certificate")["certificate"]
        )
        return certificates.describe_ca(chain, cluster_id, _ROOT_NAME)

    def cross_sign(self, new_root: str) -> str:
        """Return a certificate for the key of `new_root`, signed by the root in Vault."""
        body = {"certificate": new_root}
        return certificates.join_certificates(
            self._call(self._vault.root, "root/sign-self-issued", body, "certificate")["certificate"]
        )

    def sign_intermediate(self, csr: str, root: CaRoot, cluster_id: str, kind: str = "sec") -> str:
        """Return the certificate of a CA that can only sign leaf certificates."""
        certificates.check_intermediate_request(csr, cluster_id)
        lifetime = _limit(self.settings.intermediate_ttl, root)
        body = {**_name_ca(kind, cluster_id), "csr": csr, "max_path_length": 0, "ttl": _ttl(lifetime)}
        return certificates.join_certificates(
            self._call(self._vault.root, "root/sign-intermediate", body, "certificate")["certificate"]
        )

    # --- Intermediate -------------------------------------------------------------------------------------------------

    def find_intermediate(self, root: CaRoot, cross_signed: Sequence[str]) -> CaRoot | None:
        """Prepare the intermediate mount. Return the row of its certificate, or None if it needs a new one from `root`."""
        mount = self._vault.intermediate
        settings = self.settings
        certificate = self._open_mount(mount, settings.intermediate_ttl)
        if self._certificate is not None:
            with suppress(_NoKey):
                self.set_intermediate(*self._certificate)
                certificate = self._open_mount(mount, settings.intermediate_ttl)
        if certificates.is_issued_by(certificate, certificate):
            raise VaultRefused(
                f"{mount.path} has a root certificate, which an intermediate would replace: check IntermediatePKIPath"
            )
        # The policy may forbid this for a mount that the operator manages.
        self._request(
            "POST", f"sys/mounts/{mount.path}/tune", mount.namespace, {"max_lease_ttl": _ttl(settings.intermediate_ttl)}
        )
        role = {
            **dict.fromkeys(("allow_any_name", "no_store"), True),
            **dict.fromkeys(("use_csr_sans", "use_csr_common_name", "enforce_hostnames", "require_cn"), False),
            "allowed_uri_sans": "spiffe://*",
            "key_type": "any",
            "max_ttl": _ttl(settings.leaf_ttl),
            "not_before_duration": _BACKDATING,
        }
        self._call(mount, f"roles/{_ROLE}", role)
        if not certificates.is_issued_by(certificate, root.root_cert):
            return None
        signer = certificates.describe_intermediate(certificate, "", root, cross_signed)
        if needs_intermediate(signer, root, runtime.time_ns()):
            return None
        # Before Vault 1.11, an interrupted renewal leaves the old certificate without its key.
        csr, _ = certificates.create_signing_request(service_uri("test.invalid", "test", "test"))
        try:
            self.sign(certificates.parse_signing_request(csr), [root], signer, 0)
        except _NoKey:
            return None
        return signer

    def create_request(self, kind: str, cluster_id: str) -> tuple[str, str]:
        """Return a signing request for a new key in the intermediate mount, and the id of the key (since Vault 1.11)."""
        if cluster_id not in self._requests:
            body = self._describe_key(kind, cluster_id)
            data = self._call(self._vault.intermediate, "intermediate/generate/internal", body, "csr")
            self._requests[cluster_id] = data["csr"], data.get("key_id") or ""
        return self._requests[cluster_id]

    def set_intermediate(self, certificate: str, key_id: str) -> None:
        """Let the intermediate mount sign with this certificate. After a failure, `find_intermediate` tries again."""
        mount = self._vault.intermediate
        self._requests.clear()
        self._certificate = certificate, key_id
        try:
            imported = self._call(mount, "intermediate/set-signed", {"certificate": certificate})
        except _NoKey:
            self._certificate = None
            raise
        # Since Vault 1.11, a mount has several issuers, and continues to sign with its former default.
        for issuer, key in (imported.get("mapping") or {}).items():
            if key == key_id:
                self._call(mount, "config/issuers", {**self._call(mount, "config/issuers"), "default": issuer})
        self._certificate = None

    def open_intermediate(self, root: CaRoot, cross_signed: Sequence[str], cluster_id: str) -> CaRoot:
        """Return the row of the intermediate in a primary datacenter. Create or renew it if necessary."""
        if signer := self.find_intermediate(root, cross_signed):
            return signer
        csr, key_id = self.create_request("pri", cluster_id)
        certificate = self.sign_intermediate(csr, root, cluster_id, "pri")
        self.set_intermediate(certificate, key_id)
        return certificates.describe_intermediate(certificate, "", root, cross_signed)

    def sign(
        self, request: certificates.SigningRequest, roots: Sequence[CaRoot], signer: CaRoot, index: int
    ) -> IssuedCertificate:
        """Return a leaf certificate with its chain, which leads to one of `roots`."""
        uri, dns_names, addresses = certificates.list_names(request)
        body = {
            "csr": request.csr,
            "common_name": common_name(request.identity),
            "exclude_cn_from_sans": True,
            "uri_sans": uri,
            "alt_names": ",".join(dns_names),
            "ip_sans": ",".join(addresses),
            "ttl": _ttl(_limit(self.settings.leaf_ttl, signer)),
        }
        data = self._call(self._vault.intermediate, f"sign/{_ROLE}", body, "certificate", "issuing_ca")
        if not any(certificates.is_issued_by(data["issuing_ca"], root.root_cert) for root in roots):
            raise VaultRefused(f"the certificate in {self._vault.intermediate.path} is not from the root of this cluster")
        chain = certificates.join_certificates(data["certificate"], data["issuing_ca"], *signer.intermediate_certs or ())
        return certificates.describe_leaf(chain, request, index)


def _name_ca(kind: str, cluster_id: str) -> dict[str, object]:
    name = f"{kind}-{runtime.create_secret(4).hex()}.vault.ca.{cluster_id[:8]}.consul"
    return {"common_name": name, "exclude_cn_from_sans": True, "uri_sans": ca_uri(trust_domain(cluster_id))}


def _limit(lifetime: int, issuer: CaRoot) -> int:
    """Return a lifetime that ends before that of the issuer, as Vault requires. Raises `VaultRefused` if that has expired."""
    remaining = issuer.not_after - runtime.time_ns() - int(_REQUEST_SECONDS * 10**9)
    if remaining < 10**9:
        raise VaultRefused(f"the CA certificate in Vault expires at {issuer.not_after}: rotate the root")
    return min(lifetime, remaining)


def _ttl(nanoseconds: int) -> str:
    return f"{nanoseconds // 10**9}s"
