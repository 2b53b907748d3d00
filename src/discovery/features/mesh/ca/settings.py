"""Settings of the CA (`ca_config` in files, `Config` in the HTTP API).

Source of the limits and the errors: Consul 1.8.7.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.extras import format_install_command
from discovery.base.redaction import HIDDEN, has_private_key, remove_private_keys, strip_url
from discovery.syntax.duration import MAX_DURATION_LENGTH, Duration, InvalidDuration

PROVIDER: Final = "consul"
"""Name of the built-in CA."""
VAULT: Final = "vault"
PROVIDERS: Final = (PROVIDER, VAULT)

PRIVATE_KEY: Final = "PrivateKey"
SHOWN_DEFAULTS: Final = {"IntermediateCertTTL": "8760h", "LeafCertTTL": "72h", "RootCertTTL": "87600h"}
"""Values that a new CA shows, unless the configuration file has others."""
_NAMES: Final = {
    "leaf_cert_ttl": "LeafCertTTL",
    "intermediate_cert_ttl": "IntermediateCertTTL",
    "root_cert_ttl": "RootCertTTL",
    "rotation_period": "RotationPeriod",
    "private_key_type": "PrivateKeyType",
    "private_key_bits": "PrivateKeyBits",
    "csr_max_per_second": "CSRMaxPerSecond",
    "csr_max_concurrent": "CSRMaxConcurrent",
    "private_key": PRIVATE_KEY,
    "root_cert": "RootCert",
    "cluster_id": "ClusterID",
}
"""Names in the HTTP API, by the names in configuration files."""
_VAULT_NAMES: Final = {
    "address": "Address",
    "token": "Token",
    "auth_method": "AuthMethod",
    "namespace": "Namespace",
    "root_pki_path": "RootPKIPath",
    "root_pki_namespace": "RootPKINamespace",
    "intermediate_pki_path": "IntermediatePKIPath",
    "intermediate_pki_namespace": "IntermediatePKINamespace",
    "ca_file": "CAFile",
    "ca_path": "CAPath",
    "cert_file": "CertFile",
    "key_file": "KeyFile",
    "tls_server_name": "TLSServerName",
    "tls_skip_verify": "TLSSkipVerify",
}
_LOGINS_WITH_NAME: Final = ("ldap", "okta", "radius", "userpass")
_LOGINS: Final = ("approle", "cert", "github", "jwt", "kubernetes", *_LOGINS_WITH_NAME)

_HOUR: Final = 3600 * 10**9
_MIN_LEAF_TTL: Final = Duration(_HOUR)
_MAX_LEAF_TTL: Final = Duration(365 * 24 * _HOUR)
_MIN_INTERMEDIATE_HOURS: Final = 3
_EC_BITS: Final = (224, 256, 384, 521)
_RSA_BITS: Final = (2048, 4096)


class Mount(NamedTuple):
    """Location of a secrets engine in Vault. `path` has no leading or trailing slash."""

    path: str
    namespace: str


class VaultLogin(NamedTuple):
    """Request that returns a token of Vault. `params` are secret."""

    type: str
    path: str
    params: dict[str, Any]


class VaultSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Checked settings of the provider `vault`. They have either `token` or `login`."""

    address: str
    token: str
    login: VaultLogin | None
    namespace: str
    root: Mount
    intermediate: Mount
    ca_file: str
    ca_path: str
    cert_file: str
    key_file: str
    server_name: str
    skips_verification: bool

    def __repr__(self) -> str:
        """Return a text without secrets, for logs and errors."""
        return f"VaultSettings(root={self.root}, intermediate={self.intermediate})"


class CaSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Validated settings of the CA.

    `root_ttl` is the lifetime of new roots, and a limit `csr_max_*` of 0 means no limit.
    """

    leaf_ttl: Duration = Duration(72 * _HOUR)
    intermediate_ttl: Duration = Duration(8760 * _HOUR)
    root_ttl: Duration = Duration(87600 * _HOUR)
    key_type: str = "ec"
    key_bits: int = 256
    csr_max_per_second: float = 50.0
    csr_max_concurrent: int = 0
    private_key: str = ""
    root_cert: str = ""
    vault: VaultSettings | None = None

    def __repr__(self) -> str:
        """Return a text without the key, for logs and errors."""
        return f"CaSettings(leaf_ttl={self.leaf_ttl}, key_type={self.key_type!r}, key_bits={self.key_bits})"


class InvalidSettings(InvalidRequest):
    """Error for settings of the CA that cannot be used. The text never contains a secret."""

    def __init__(self, text: str) -> None:
        super().__init__(f"error configuring provider: {text}")


class VaultUnavailable(RequestFailed):
    """Error for a Vault that is sealed, fails or does not respond."""

    status = 503

    def __init__(self, address: str, reason: str) -> None:
        super().__init__(
            f"Vault at {strip_url(address)} is unavailable, so no certificates are signed: {reason}; "
            "check its status and its log, and the connection from the leader"
        )


class VaultRefused(RequestFailed):
    """Error for a request that Vault has rejected, or that cannot be sent with the current settings."""


def to_api_names(config: Mapping[str, object]) -> dict[str, Any]:
    """Return the settings of a configuration file with the names of the HTTP API. Names of the API are accepted too."""
    return {(_NAMES | _VAULT_NAMES).get(name.lower(), name): value for name, value in config.items()}


def find_unknown(config: Mapping[str, object], provider: str = PROVIDER) -> list[str]:
    """Return the names of the settings that `provider` does not know, and that therefore have no effect."""
    known = {name.lower() for name in _NAMES.values()}
    if provider == VAULT:
        known |= {name.lower() for pair in (_NAMES | _VAULT_NAMES).items() for name in pair}
    return sorted(name for name in config if name.lower() not in known)


def find_long_durations(config: Mapping[str, object]) -> list[str]:
    """Return the names of the durations that are too long to parse. Old data and Consul's data may have them."""
    texts = {name: value for name, value in config.items() if name.lower().endswith("ttl") and isinstance(value, str)}
    return [name for name, text in texts.items() if len(text) > MAX_DURATION_LENGTH]


def _fold_names(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with their names in lower case and without underscores, so that `CAFile` equals `ca_file`."""
    return {name.lower().replace("_", ""): value for name, value in config.items()}


def hide_private_key(config: Mapping[str, Any], *, is_set: bool) -> dict[str, Any]:
    """Return the settings as clients see them. If `is_set`, `PrivateKey` has the placeholder `HIDDEN`.

    A client that writes the placeholder back keeps the stored key.
    """
    shown = {name: remove_private_keys(value) if isinstance(value, str) else value for name, value in config.items()}
    return {**shown, PRIVATE_KEY: HIDDEN} if is_set else shown


def refuse_misplaced_key(provider: str, config: Mapping[str, Any]) -> None:
    """Raise `InvalidSettings` if a private key is in a setting that responses and errors would show."""
    if has_private_key([provider, without_root(without_private_key(config))]):
        raise InvalidSettings(f"found a private key in another setting than {PRIVATE_KEY}: check the names of the settings")


def without_private_key(config: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in config.items() if name.lower() != PRIVATE_KEY.lower()}


def without_root(config: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in config.items() if name.lower() != "rootcert"}


def parse_settings(config: Mapping[str, Any], provider: str = PROVIDER) -> CaSettings:
    """Check settings with the names of the HTTP API, whose case does not matter. Raises `InvalidSettings`."""
    values = _fold_names(config) if provider == VAULT else {name.lower(): value for name, value in config.items()}
    default = CaSettings()

    def read(name: str, convert: Callable[[str, Any], Any], fallback: Any) -> Any:
        value = values.get(name.lower())
        return fallback if value is None or value == "" else convert(name, value)

    settings = CaSettings(
        leaf_ttl=read("LeafCertTTL", _read_duration, default.leaf_ttl),
        intermediate_ttl=read("IntermediateCertTTL", _read_duration, default.intermediate_ttl),
        root_ttl=read("RootCertTTL", _read_duration, default.root_ttl),
        key_type=read("PrivateKeyType", _read_text, default.key_type),
        key_bits=int(read("PrivateKeyBits", _read_number, default.key_bits)),
        csr_max_per_second=read("CSRMaxPerSecond", _read_number, default.csr_max_per_second),
        csr_max_concurrent=int(read("CSRMaxConcurrent", _read_number, default.csr_max_concurrent)),
        private_key=read(PRIVATE_KEY, _read_text, ""),
        root_cert=read("RootCert", _read_text, ""),
        vault=_parse_vault(values) if provider == VAULT else None,
    )
    _check(settings)
    return settings


def _parse_vault(values: Mapping[str, Any]) -> VaultSettings:
    def read(name: str) -> str:
        return _read_text(name, values.get(name.lower()) or "").strip()

    def read_word(name: str) -> str:
        if not re.fullmatch(r"[!-~]*", text := read(name)):
            raise InvalidSettings(f"{name} must consist of ASCII characters without spaces")
        return text

    def read_mount(kind: str, missing: str) -> Mount:
        path = read_word(f"{kind}PKIPath").strip("/")
        if {"", ".", ".."} & set(path.split("/")):
            raise InvalidSettings(f"must provide a valid path {missing}: set {kind}PKIPath")
        return Mount(path, read_word(f"{kind}PKINamespace") or read_word("Namespace"))

    token = read_word("Token")
    login = _parse_login(values.get("authmethod"))
    if not token and login is None:
        raise InvalidSettings("must provide a Vault token or configure a Vault auth method")
    if token and login is not None:
        raise InvalidSettings("only one of Vault token or Vault auth method can be provided, but not both")
    root = read_mount("Root", "to a root PKI backend")
    intermediate = read_mount("Intermediate", "for the intermediate PKI backend")
    if root == intermediate:
        raise InvalidSettings("RootPKIPath and IntermediatePKIPath must differ, or the intermediate would replace the root")
    if not re.match(r"https?://[^/]", read_word("Address")):
        raise InvalidSettings("Address must be the URL of Vault, such as https://vault.example:8200")
    if read(PRIVATE_KEY) or read("RootCert"):
        raise InvalidSettings("the root is in Vault: remove PrivateKey and RootCert")
    skips = str(values.get("tlsskipverify") or "false").lower()
    if skips not in ("true", "t", "1", "false", "f", "0"):
        raise InvalidSettings("TLSSkipVerify must be true or false")
    return VaultSettings(
        address=read("Address"),
        token=token,
        login=login,
        namespace=read_word("Namespace"),
        root=root,
        intermediate=intermediate,
        ca_file=read("CAFile"),
        ca_path=read("CAPath"),
        cert_file=read("CertFile"),
        key_file=read("KeyFile"),
        server_name=read_word("TLSServerName"),
        skips_verification=skips in ("true", "t", "1"),
    )


def _parse_login(value: Any) -> VaultLogin | None:
    if not value:
        return None
    block = _fold_names(_read_block("AuthMethod", value))
    kind = block.get("type")
    params = _read_block("AuthMethod.Params", block.get("params") or {})
    if kind not in _LOGINS:
        raise InvalidSettings(f"AuthMethod.Type must be one of {', '.join(_LOGINS)}: for other methods, set Token")
    if any(name.endswith("path") for name in params):
        # Each caller with operator:write could send any file of a server to an address of its choice.
        raise InvalidSettings("AuthMethod.Params cannot name files: set the values themselves, such as role_id or jwt")
    path = f"auth/{_read_text('AuthMethod.MountPath', block.get('mountpath') or kind).strip('/')}/login"
    if kind in _LOGINS_WITH_NAME:
        path += f"/{_read_text('username in AuthMethod.Params', params.get('username'))}"
    return VaultLogin(kind, path, params)


def _read_block(name: str, value: Any) -> dict[str, Any]:
    # HCL has a list for each block.
    block = value[0] if isinstance(value, list) and len(value) == 1 else value
    if not isinstance(block, dict):
        raise InvalidSettings(f"{name} must be an object")
    return block


def _check(settings: CaSettings) -> None:
    if settings.leaf_ttl < _MIN_LEAF_TTL:
        raise InvalidSettings(f"leaf cert TTL must be greater or equal than {_MIN_LEAF_TTL}")
    if settings.leaf_ttl > _MAX_LEAF_TTL:
        raise InvalidSettings(f"leaf cert TTL must be less than {_MAX_LEAF_TTL}")
    if settings.intermediate_ttl < _MIN_INTERMEDIATE_HOURS * _HOUR:
        raise InvalidSettings(f"Intermediate Cert TTL must be greater or equal than {_MIN_INTERMEDIATE_HOURS}h")
    if settings.intermediate_ttl < 3 * settings.leaf_ttl:
        least = Duration(3 * settings.leaf_ttl)
        raise InvalidSettings(f"Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL (>={least}).")
    if settings.root_ttl <= settings.intermediate_ttl:
        raise InvalidSettings("root cert TTL must be greater than the intermediate cert TTL")
    if settings.key_type == "ec":
        if settings.key_bits not in _EC_BITS:
            raise InvalidSettings("EC key length must be one of (224, 256, 384, 521) bits")
    elif settings.key_type != "rsa":
        raise InvalidSettings("private key type must be either 'ec' or 'rsa'")
    elif settings.key_bits not in _RSA_BITS:
        raise InvalidSettings("RSA key length must be 2048 or 4096 bits")
    if settings.csr_max_per_second < 0 or settings.csr_max_concurrent < 0:
        raise InvalidSettings("CSRMaxPerSecond and CSRMaxConcurrent must not be negative")
    if settings.root_cert and not settings.private_key:
        raise InvalidSettings("must provide a private key when providing a root cert")


def _read_duration(name: str, value: Any) -> Duration:
    try:
        return Duration.parse(value) if isinstance(value, str) else Duration(_read_number(name, value))
    except InvalidDuration as error:
        raise InvalidSettings(f"{name}: {error}") from None


def _read_text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidSettings(f"{name} must be text")
    return value


def _read_number(name: str, value: Any) -> float:
    try:
        number = float(value)
    except TypeError, ValueError:
        number = float("nan")
    if not abs(number) < 2**63:
        raise InvalidSettings(f"{name} must be a number")
    return number


def describe_missing_hvac() -> str:
    """Return a message for the operator that says how to install the libraries of the provider `vault`."""
    return f"the provider vault needs the package hvac on all servers: {format_install_command(VAULT)}"
