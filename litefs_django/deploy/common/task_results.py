"""The results that `litefs_deploy --task` passes from the site's process to the command."""

import json
from collections.abc import Iterable
from typing import Any

from django.core.checks import CheckMessage

from litefs_django.deploy import layout


def read_result(output: str) -> Any:
    """Return the result in the output of `litefs_deploy --task`."""
    _, _, after_marker = output.rpartition(layout.RESULT)
    line, _, _ = after_marker.partition("\n")
    return json.loads(line)


def check_texts(messages: Iterable[CheckMessage]) -> list[str]:
    """Return the texts of the messages that are not silenced."""
    return sorted({str(message).removeprefix("?: ") for message in messages if not message.is_silenced()})
