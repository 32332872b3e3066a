"""The parts of litefs_deploy that need the machines' settings: `litefs_deploy --task NAME`.

Arguments and results are JSON. A later version of litefs_django calls the tasks of the release to which it goes back.
"""

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.checks import run_checks
from django.db import OperationalError, connections
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.checks.alerts import check_alert_urls
from litefs_django.checks.base import is_litefs_mounted
from litefs_django.conf import site_conf
from litefs_django.db.backends.sqlite3.read_confirmation import confirmed_reads
from litefs_django.deploy.common.site import has_alerts, needed_extras
from litefs_django.deploy.common.task_results import check_texts
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies, keeping, migrations, moved_uploads
from litefs_django.deploy.on_machine.migrations import plan_way_back
from litefs_django.deploy.on_machine.rehearsal import (
    rehearse,
    rehearse_exported,
    rehearse_first,
    rehearse_restored,
    visit_copy,
)
from litefs_django.deploy.on_machine.restore_tasks import check_undo, import_restored, restore_copies, restore_kept
from litefs_django.deploy.on_machine.restored_data import inspect_restored, record_key
from litefs_django.deploy.on_machine.sharing import mount_shared
from litefs_django.deploy.on_machine.site_files.unshared import find_in_release
from litefs_django.deploy.on_machine.stored_links import check_stored_domains, check_stored_links
from litefs_django.deploy.on_machine.trial import Page, try_server
from litefs_django.deploy.on_machine.unapplying import unapply
from litefs_django.deploy.this_site import here
from litefs_django.system.paths import exists
from litefs_django.system.threads import run_in_thread


def certificates() -> list[str]:
    """Return the key and certificate of this machine's Caddy, and the certificates that it trusts."""
    from litefs_django.cluster.peers.certificates import issue_for_https

    litefs = site_conf.read()
    this = litefs.cluster.this_node
    identity = issue_for_https(this.name, litefs.secrets, this.address)
    return [identity.key_and_certificate, identity.authorities]


def trial(release: str, domain: str, path: str, visits_admin: bool = False) -> dict[str, Any]:
    """Check this machine, and start the server. Return how the databases here compare with the migrations.

    With `visits_admin`, also visit a copy, unless that is left to the rehearsal of new migrations.
    """
    messages = [*run_checks(), *run_checks(tags=["litefs_machine", "litefs_binary"], include_deployment_checks=True)]
    errors = check_texts(message for message in messages if message.is_serious())
    if errors:
        raise DeployError("\n".join(errors))
    has_all_migrations = False
    has_later_migrations = False
    if is_litefs_mounted(site_conf.read()):
        mount_shared(Path(release), site_conf.read().run_path, is_trial=True)
        try:
            migrations.refuse_partly_unapplied()
            has_all_migrations = is_migrated()
            has_later_migrations = any(map(migrations.has_unknown_migrations, site_conf.databases()))
        except OperationalError:
            # The server can be tried without a readable database.
            pass
        connections.close_all()
    flaws = {}
    untried = []
    if not site_conf.read().cluster.this_node.is_witness:
        # The page may need the new tables. In that case, the rehearsal requests it.
        page = Page(Path(release), domain, path if has_all_migrations else None)
        server = run_in_thread(lambda: try_server(page))
        try:
            if visits_admin and page.path:
                untried = visit_copy(page, trial=server)
        finally:
            flaws = server.result()  # an error on the real data comes first
    return {
        "is_migrated": has_all_migrations,
        "has_later_migrations": has_later_migrations,
        "flaws": flaws,
        "untried": untried,
        "extras": needed_extras(site_conf.read()),
        "has_alerts": has_alerts(site_conf.read()),
        "unshared": [asdict(files) for files in find_in_release(Path(release))],
    }


def is_migrated() -> bool:
    return not any(migrations.pending_migrations(alias) for alias in site_conf.databases())


def read_state() -> dict[str, object]:
    """Return what a dry run needs to know about the deployed site."""
    applied = {
        alias: list(MigrationRecorder(connections[alias]).applied_migrations()) for alias in site_conf.databases()
    }
    has_backup = bool(settings.LITEFS.get("BACKUP"))
    return {"applied": applied, "has_backup": has_backup, "time_zone": settings.TIME_ZONE or "UTC"}


def database_files() -> list[str]:
    return list(copies.names().values())


def check_alerts() -> list[str]:
    """Return the warnings about URLs that Apprise cannot use. The user's computer may lack Apprise."""
    return check_texts(check_alert_urls())


def databases_with_tables() -> list[str]:
    """Return the aliases of the databases that are not empty."""
    with confirmed_reads(site_conf.databases()):
        return [alias for alias in site_conf.databases() if connections[alias].introspection.table_names()]


def drop_tables() -> None:
    """Empty the databases, which a refused first deploy has filled."""
    if exists(here.GENERATION):
        raise DeployError("A release has served these databases.")
    for alias in databases_with_tables():
        with connections[alias].schema_editor() as editor, connections[alias].cursor() as cursor:
            # A virtual table has no root page. It comes first, because it drops the tables that store it.
            cursor.execute("SELECT type, name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY rootpage")
            for kind, name in cursor.fetchall():
                if not name.startswith("sqlite_"):
                    cursor.execute(f"DROP {kind} IF EXISTS {editor.quote_name(name)}")


# Other versions call these functions by name, and with keyword arguments. So neither can be renamed.
_ALL: list[Callable[..., object]] = [
    certificates,
    check_alerts,
    check_stored_domains,
    check_stored_links,
    check_undo,
    copies.copy_all,
    copies.copy_for_reading,
    copies.sizes,
    database_files,
    databases_with_tables,
    drop_tables,
    import_restored,
    inspect_restored,
    is_migrated,
    keeping.advance_copy,
    keeping.keep_before_migration,
    keeping.keep_before_restore,
    keeping.keep_daily,
    keeping.keep_exported,
    keeping.keep_for_staging,
    migrations.known_migrations,
    moved_uploads.check_uploads,
    moved_uploads.move_uploads,
    plan_way_back,
    read_state,
    record_key,
    rehearse,
    rehearse_exported,
    rehearse_first,
    rehearse_restored,
    restore_copies,
    restore_kept,
    trial,
    unapply,
]
TASKS = {task.__name__: task for task in _ALL}
