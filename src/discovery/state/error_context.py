"""Context for error messages."""

from discovery.model.errors import RequestFailed


class error_context:
    """Context manager that adds text before and after the text of a `RequestFailed`."""

    __slots__ = ("_after", "_before")

    def __init__(self, before: str, after: str = "") -> None:
        self._before = before
        self._after = after

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, RequestFailed):
            raise RequestFailed(f"{self._before}{error.text}{self._after}", status=error.status) from None
