"""Prints SECRET_KEY and its fallbacks. Unlike a task, this program loads only the settings, and none of the apps."""

import json

from django.conf import settings

from litefs_django.deploy import layout

if __name__ == "__main__":
    keys = [str(key) for key in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)]
    print(f"\n{layout.RESULT}{json.dumps(keys)}")  # noqa: T201
