"""The `redis=` and `postgres=` arguments of a cluster, where None is not the same as omitting them."""

from typing import Any, Final

from dbgrains.config.checks import UrlObject, check_url
from dbgrains.errors import ConfigError


class _Omitted:
    def __repr__(self) -> str:
        return "..."


OMITTED: Final[Any] = _Omitted()


def checked_urls(cluster: str, **given: str | UrlObject | None) -> list[str | None]:
    """Return each URL as text, or None. Raises ConfigError if some were passed, but all of those are None."""
    passed = {name: url for name, url in given.items() if url is not OMITTED}
    urls = {name: check_url(name, url) for name, url in passed.items() if url is not None}
    if passed and not urls:
        raise ConfigError(
            f"cluster {cluster!r}: got {' and '.join(f'{name}=None' for name in passed)}, so its data would be lost at "
            "the next restart. If the URL comes from an environment variable, set that. To keep everything in memory, "
            f"omit {'that argument' if len(passed) == 1 else 'those arguments'}"
        )
    return [urls.get(name) for name in given]
