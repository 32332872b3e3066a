"""Without an option, the sync of uutils syncs all file systems, and so waits for LiteFS's mount and a backup's NFS."""

import re
from pathlib import Path

import pytest

from tests.support.caddy import MACHINE_SCRIPT
from tests.support.machine import ROOT


@pytest.mark.parametrize("script", [MACHINE_SCRIPT, ROOT / "litefs_django/deploy/templates/add-hosts"])
def test_each_sync_names_its_kind(script: Path) -> None:
    code = re.sub(r"(?m)(^|\s)#.*", "", script.read_text())
    assert re.findall(r"(?<![\w-])sync\b(?! --data | --file-system ).*", code) == []
