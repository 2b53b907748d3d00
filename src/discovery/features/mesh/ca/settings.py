"""Settings of the built-in authority (`ca_config` in files, `Config` in the HTTP API).

Source of the limits and the errors: Consul 1.8.7.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from discovery.model.duration import Duration, InvalidDuration
from discovery.model.errors import InvalidRequest
from discovery.model.redaction import HIDDEN, has_private_key, remove_private_keys

PROVIDER: Final = "consul"
"""Name of the built-in authority."""

PRIVATE_KEY: Final = "PrivateKey"
SHOWN_DEFAULTS: Final = {"IntermediateCertTTL": "8760h", "LeafCertTTL": "72h", "RootCertTTL": "87600h"}
"""Values that a new authority shows, unless the configuration file has others."""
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

_HOUR: Final = 3600 * 10**9
_MIN_LEAF_TTL: Final = Duration(_HOUR)
_MAX_LEAF_TTL: Final = Duration(365 * 24 * _HOUR)
_MIN_INTERMEDIATE_HOURS: Final = 3
_EC_BITS: Final = (224, 256, 384, 521)
_RSA_BITS: Final = (2048, 4096)


class AuthoritySettings(msgspec.Struct, frozen=True, kw_only=True):
    """Checked settings. `csr_max_per_second` 0: no limit. `root_ttl` is the lifetime of new roots."""

    leaf_ttl: Duration = Duration(72 * _HOUR)
    intermediate_ttl: Duration = Duration(8760 * _HOUR)
    root_ttl: Duration = Duration(87600 * _HOUR)
    key_type: str = "ec"
    key_bits: int = 256
    csr_max_per_second: float = 50.0
    csr_max_concurrent: int = 0
    private_key: str = ""
    root_cert: str = ""

    def __repr__(self) -> str:
        """Return a text without the key, for logs and errors."""
        return f"AuthoritySettings(leaf_ttl={self.leaf_ttl}, key_type={self.key_type!r}, key_bits={self.key_bits})"


class InvalidSettings(InvalidRequest):
    """Settings that Consul refuses. The text never contains the value of a secret."""

    def __init__(self, text: str) -> None:
        super().__init__(f"error configuring provider: {text}")


def to_api_names(config: Mapping[str, object]) -> dict[str, Any]:
    """Return the settings of a configuration file with the names of the HTTP API. Names of the API are accepted too."""
    return {_NAMES.get(name.lower(), name): value for name, value in config.items()}


def find_unknown(config: Mapping[str, object]) -> list[str]:
    """Return the names that have no effect."""
    known = {name.lower() for name in _NAMES.values()}
    return sorted(name for name in config if name.lower() not in known)


def hide_private_key(config: Mapping[str, Any], *, is_set: bool) -> dict[str, Any]:
    """Return the settings as clients see them. A client may send the replacement of the key back, to keep the key."""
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


def parse_settings(config: Mapping[str, Any]) -> AuthoritySettings:
    """Check settings with the names of the HTTP API, whose case does not matter. Raises `InvalidSettings`."""
    values = {name.lower(): value for name, value in config.items()}
    default = AuthoritySettings()

    def read(name: str, convert: Callable[[str, Any], Any], fallback: Any) -> Any:
        value = values.get(name.lower())
        return fallback if value is None or value == "" else convert(name, value)

    settings = AuthoritySettings(
        leaf_ttl=read("LeafCertTTL", _read_duration, default.leaf_ttl),
        intermediate_ttl=read("IntermediateCertTTL", _read_duration, default.intermediate_ttl),
        root_ttl=read("RootCertTTL", _read_duration, default.root_ttl),
        key_type=read("PrivateKeyType", _read_text, default.key_type),
        key_bits=int(read("PrivateKeyBits", _read_number, default.key_bits)),
        csr_max_per_second=read("CSRMaxPerSecond", _read_number, default.csr_max_per_second),
        csr_max_concurrent=int(read("CSRMaxConcurrent", _read_number, default.csr_max_concurrent)),
        private_key=read(PRIVATE_KEY, _read_text, ""),
        root_cert=read("RootCert", _read_text, ""),
    )
    _check(settings)
    return settings


def _check(settings: AuthoritySettings) -> None:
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
    except (TypeError, ValueError):
        number = float("nan")
    if not abs(number) < 2**63:
        raise InvalidSettings(f"{name} must be a number")
    return number
