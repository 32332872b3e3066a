"""Without an option, the sync of uutils syncs all file systems, and so waits for LiteFS's mount and a backup's NFS."""

import re
from pathlib import Path

import pytest

from tests.support.machine import ROOT

DEPLOY = ROOT / "litefs_django/deploy"


@pytest.mark.parametrize("script", [*sorted(DEPLOY.glob("as_root/*.sh")), DEPLOY / "templates/add-hosts"])
def test_each_sync_names_its_kind(script: Path) -> None:
    code = re.sub(r"(?m)(^|\s)#.*", "", script.read_text())
    assert re.findall(r"(?<![\w-])sync\b(?! --data | --file-system ).*", code) == []
