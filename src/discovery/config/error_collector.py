"""Collection of the errors in a complete configuration."""

from discovery.base.redaction import Redactor

from .decode import Settings, format_errors
from .secrets import find_secrets
from .sources.tree import ConfigError


class ErrorCollector:
    """List of errors, each with the location where the related key was set."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._texts: list[str] = []
        self.by_key: dict[str, str] = {}
        """First error for each key that is set. The text includes the key's location, and no secrets."""

    def add(self, text: str, *keys: str) -> None:
        """Add the error `text`, followed by the location of the first of `keys` that was set.

        If Consul has the same error, callers should use Consul's wording.
        """
        self._texts.append(text + self.describe_location(*keys))
        if key := next((key for key in keys if key in self._settings), ""):
            self.by_key.setdefault(key, Redactor(find_secrets(self._settings))(self._texts[-1]))

    def add_for_item(self, text: str, item: str = "") -> None:
        """Add an error about one block of a list, with that block's location.

        `item` must begin with the block's path, such as `watches[2]`. If `item` is empty, `text` must begin with that path.
        """
        key, _, index = (item or text).partition("]")[0].partition("[")
        self._texts.append(f"{text} ({self._settings[key].items[int(index)]})")

    def describe_location(self, *keys: str) -> str:
        """Return ` (file:line:column)` for the first of `keys` that was set, or an empty string if none was set."""
        return next((f" ({self._settings[key].location})" for key in keys if key in self._settings), "")

    def raise_if_any(self) -> None:
        """Raise a `ConfigError` if there are errors.

        Several errors are listed under a heading. A single error is shown without a heading, as in Consul.
        """
        if self._texts:
            texts = list(dict.fromkeys(map(Redactor(find_secrets(self._settings)), self._texts)))
            raise ConfigError(texts[0] if len(texts) == 1 else format_errors(texts))
