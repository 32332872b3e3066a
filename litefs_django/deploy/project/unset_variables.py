"""Lists the variables that the settings read and the machines lack. A default is often meant for development."""

import json
import re
from collections.abc import Collection, Iterator, Mapping

from litefs_django.conf.plain_values import find_texts
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.secret_values import HIDDEN, is_secret_name, without_secrets

_LOCAL_URL = re.compile(r"(http|ws)s?://(localhost|127(\.\d+){3}|0\.0\.0\.0|\[::1\])(:\d+)?(/.*)?")
_MIN_SECRET = 6  # characters; a shorter value, like "True", is also part of many harmless texts
_MAX_LENGTH = 80  # characters of a value


def describe_unset(shipped: LoadedSettings, environment: Mapping[str, str], env_file: str) -> Iterator[str]:
    """Yield paragraphs for the owner. `shipped` has loaded with only the machines' `environment`."""
    secrets = _find_secrets(shipped, environment)
    defaults = {name: value for name, value in shipped.defaults.items() if value is not None}
    lines = [f"{name}: {_shown(name, value, secrets)}" for name, value in sorted(defaults.items())]
    if others := sorted(shipped.defaults.keys() - defaults.keys()):
        lines.append(f"Without a known default: {', '.join(others)}")
    if lines:
        heading = f"The settings read variables that {env_file} lacks. These are their defaults:"
        yield "\n    ".join([heading, *lines])

    # A default may also come from the code, or from a file. A list has such a URL beside those for production.
    local = {place: text for _, place, text in shipped.texts() if _LOCAL_URL.fullmatch(text)}
    places = [place for place in local if not re.search(r"\[\d+\]$", place)]
    if lines := [f"{place}: {_shown(place, local[place], secrets)}" for place in places]:
        yield "\n    ".join(["On the machines, these settings still lead to localhost:", *lines])


def _find_secrets(shipped: LoadedSettings, environment: Mapping[str, str]) -> list[str]:
    """Return the values of the machines' variables, and those of the settings whose names indicate a secret."""
    texts = (*find_texts("", shipped.base), *find_texts("", shipped.values))
    values = [*environment.values(), *(text for place, text in texts if is_secret_name(place))]
    return [value for value in values if len(value) >= _MIN_SECRET]


def _shown(name: str, value: object, secrets: Collection[str]) -> str:
    """Return a value for the terminal. A default may be a key, or be built from one of the `secrets`."""
    text = json.dumps(value, ensure_ascii=False)
    if not value or str(value).lower() in ("true", "false"):
        return text
    has_secret = any(json.dumps(secret, ensure_ascii=False)[1:-1] in text for secret in secrets)
    if has_secret or is_secret_name(name) or isinstance(value, dict):
        return "(not shown)"
    text = without_secrets(text)
    return text if len(text) <= _MAX_LENGTH else f"{text[:_MAX_LENGTH]}{HIDDEN}"
