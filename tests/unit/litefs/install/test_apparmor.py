import subprocess
from pathlib import Path

import pytest

from litefs_django.litefs.install import apparmor

# The form of Ubuntu's rules.
PROFILE = """
profile fusermount3 /usr/bin/fusermount3 {
  mount fstype=@{fuse_types} options=(nosuid,nodev) options in (ro,rw) -> @{HOME}/**/,
  mount fstype=@{fuse_types} options=(nosuid,nodev) options in (ro,rw) -> /mnt/{,**/},
  mount fstype=@{fuse_types} options=(nosuid,nodev) options in (ro,rw) -> @{run}/user/@{uid}/**/,
  # mount fstype=fuse -> /litefs/,
  umount /litefs/,
  include if exists <local/fusermount3>
}
"""
ALLOWED = [Path(each) for each in ("/home/a/b/c", "/mnt", "/mnt/a", "/run/user/1000/a")]
REFUSED = [Path(each) for each in ("/litefs", "/var/lib/my site/databases", "/mntx")]


def test_the_printed_command_allows_the_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apparmor, "PROFILE", tmp_path / "fusermount3")
    monkeypatch.setattr(apparmor, "ENABLED", tmp_path / "enabled")
    assert apparmor.refused_paths(REFUSED) == []
    (tmp_path / "local").mkdir()
    (tmp_path / "fusermount3").write_text(PROFILE)
    (tmp_path / "enabled").write_text("N\n")
    assert apparmor.refused_paths(REFUSED) == []
    (tmp_path / "enabled").write_text("Y\n")
    assert apparmor.refused_paths(ALLOWED + REFUSED) == REFUSED
    subprocess.run(["sh", "-c", f"apparmor_parser() {{ true; }}; {apparmor.command_to_allow(REFUSED)}"], check=True)
    assert apparmor.refused_paths(ALLOWED + REFUSED) == []
