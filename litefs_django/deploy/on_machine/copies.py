"""Plain copies of the site's databases on this machine, for a download, a rehearsal, a reader or a rollback."""

import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path
from urllib.parse import quote

from django.apps import apps
from django.core.management import call_command, load_command_class
from django.db import connections
from django.template.defaultfilters import filesizeformat

from litefs_django import node
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.media_root import is_on_disk
from litefs_django.deploy import layout, pausing
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.deploy.this_site import here
from litefs_django.directories import copying, database
from litefs_django.directories.store import Store
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.litefs.positions import Position

_CATCH_UP_TIMEOUT = 35.0  # seconds; after 30, a read that blocks replication is canceled


def names() -> dict[str, str]:
    """Return the file name of each alias. This also works with the offline settings."""
    return {alias: Path(entry["NAME"]).name for alias, entry in site_conf.databases().items()}


def export(
    directory: Path, aliases: Collection[str] | None = None, *, is_checked: bool = True, together_with: str = ""
) -> list[str]:
    """Replace the directory by one with copies of these databases, or of all. Return those that have tables.

    `together_with` is the file name of a further database. All copies then have the same moment.
    """
    _make_empty_directory(directory)
    wanted = [alias for alias in names() if aliases is None or alias in aliases]
    chosen = [alias for alias in wanted if connections[alias].introspection.table_names()]
    size = sum(_size(alias) for alias in chosen)
    if together_with:
        _require_space(directory, size + (site_conf.read().mount_path / together_with).stat().st_size)
        others = {alias: directory / names()[alias] for alias in chosen}
        call_command("litefs_export", together_with, directory / together_with, verbosity=0, others=others)
    else:
        _require_space(directory, size)
        for alias in chosen:
            target = directory / names()[alias]
            call_command("litefs_export", alias, target, interactive=False, verbosity=0, is_checked=is_checked)
    return chosen


def _make_empty_directory(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, parents=True)


def _require_space(directory: Path, size: int) -> None:
    needed = size + layout.SPARE_SPACE
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise DeployError(
            f"A copy of the database needs {filesizeformat(needed)}, and the disk has {filesizeformat(free)} free."
        )


def copy_for_reading(aliases: list[str] | None) -> None:
    """Make the copies that the reader serves during a migration. Call this when no machine writes.

    A preloaded process may call it earlier, and then pauses.
    """
    files = {alias: here.READER_COPY / name for alias, name in names().items() if aliases is None or alias in aliases}
    # A preloaded reader chooses its databases by these empty files.
    _make_empty_directory(here.READER_COPY)
    for file in (*files.values(), here.READER_COPY / layout.UNCOPIED):
        file.touch()
    # The imports of these two take longer than the copy of a small database.
    load_command_class("litefs_django", "litefs_export")
    peers_from_settings(site_conf.read())
    pausing.pause(pausing.Point.LOADED)
    catch_up()
    positions = {alias: node.position(alias) for alias in files}
    export(here.READER_COPY, files, is_checked=False)
    for alias, file in files.items():
        file.touch()  # `export` skips a database without tables
        if positions[alias]:
            # The reader compares this position with a visitor's cookie.
            Path(f"{file}-pos").write_text(str(positions[alias]))


def copy_all() -> dict[str, str]:
    """Copy all databases and the uploads in them, for a download. Return the file name of each alias."""
    settings = site_conf.read()
    directory = here.DOWNLOAD
    mount = LiteFSMount(settings.mount_path, settings.run_path)
    try:
        has_directories = mount.has_file(database.NAME)
        aliases = export(directory, together_with=database.NAME if has_directories else "")
        # LiteFS may have further databases, which are not in the settings.
        for path in (settings.data_path / "dbs").iterdir():
            if path.name not in (*names().values(), database.NAME) and mount.has_file(path.name):
                source = settings.mount_path / path.name  # the name alone could be an alias of another database
                call_command("litefs_export", source, directory / path.name, interactive=False, verbosity=0)
        if has_directories:
            _unpack_directories(directory)
        if apps.is_installed("litefs_django.files") and not is_on_disk("default"):
            _export_uploads(directory)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    return {alias: names()[alias] for alias in aliases}


def _unpack_directories(directory: Path) -> None:
    """Replace the copy of the shared directories' database by their files."""
    copy = directory / database.NAME
    if shutil.disk_usage(directory).free < layout.SPARE_SPACE + copy.stat().st_size:
        raise DeployError("The disk has too little free space for a copy of the shared directories.")
    paths = dict(site_conf.read().shared_directories)
    with database.plain_file(copy):
        for name in copying.directory_names(copy):
            if name not in paths:  # an earlier release has shared it
                target = directory / "no_longer_shared" / quote(name, safe="")
            elif name == MEDIA and is_on_disk("default"):
                target = directory / "media"
            else:
                target = directory / "directories" / os.path.relpath(paths[name], here.CURRENT.resolve() / "site")
            copying.write_out(Store(name), target)
    copy.unlink()


def _export_uploads(directory: Path) -> None:
    """Export the uploads from the copies in `directory`, so that they match the rows."""
    # The uploads are in these copies, so they need at most as much space again.
    copies_size = sum(path.stat().st_size for path in directory.iterdir())
    if shutil.disk_usage(directory).free < layout.SPARE_SPACE + copies_size:
        raise DeployError("The disk has too little free space for a copy of the uploads.")
    command = [sys.executable, "manage.py", "litefs_files", "export", str(directory / "media")]
    exit_code = subprocess.call(command, env=os.environ | layout.offline_variables(directory), stdout=sys.stderr)
    if exit_code != 0:
        raise DeployError("The uploads cannot be copied.")


def catch_up() -> None:
    """Wait until this node has all transactions of the primary."""
    primary = node.primary()
    if primary is None:
        raise DeployError("There is no primary.")
    positions = peers_from_settings(site_conf.read()).client(primary.name).positions()
    for alias, name in names().items():
        wait_for_position(positions.get(name), alias)


def wait_for_position(position: Position | None, alias: str) -> None:
    """Wait until this node's database has reached the position. Raise DeployError after a timeout."""
    if not node.wait_for(position, _CATCH_UP_TIMEOUT, alias):
        raise DeployError(f"This node has not caught up with the primary within {_CATCH_UP_TIMEOUT:g} s.")


def sizes() -> dict[str, tuple[int, int]]:
    """Return the bytes of each database, and those of them that are unused."""
    settings = site_conf.read()
    found = {alias: (_size(alias), _size(alias, "freelist_count")) for alias in names()}
    if LiteFSMount(settings.mount_path, settings.run_path).has_file(database.NAME):
        with database.connected():
            found[database.NAME] = (_size(database.ALIAS), _size(database.ALIAS, "freelist_count"))
    return found


def _size(alias: str, pragma: str = "page_count") -> int:
    """Return the bytes of the pages that this pragma counts."""
    with connections[alias].cursor() as cursor:
        cursor.execute(f"SELECT {pragma} * page_size FROM pragma_{pragma}, pragma_page_size")
        return int(cursor.fetchone()[0])
