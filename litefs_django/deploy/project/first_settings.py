"""Creates the settings module for the machines, from the site's own settings and the command's arguments."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from django.conf import settings

from litefs_django.conf import site_conf, validators
from litefs_django.conf.directories import has_only_data
from litefs_django.deploy.common.configuration import DeploySettings, is_domain, parse_deploy_settings
from litefs_django.deploy.common.development_data import local_databases, unused_media_root
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import resolve_destination
from litefs_django.deploy.machines.neighbours import choose_place
from litefs_django.deploy.packing.environment_file import readable_variables
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.packing.requirements import find_root
from litefs_django.deploy.project import upload_access
from litefs_django.deploy.project.inheriting import Inherited
from litefs_django.deploy.project.loading import PLACEHOLDER, LoadedSettings, Loader, base_module
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_file import SettingsFile, is_default_module
from litefs_django.deploy.project.settings_modules import extended_by, is_complete, is_for_development, modules_for

MAIL_ADMINS = 'LITEFS["ALERTS"]["MAIL_ADMINS"] = True'
_KEY_LENGTH = 60  # of a made-up SECRET_KEY; the settings may refuse a short one


@dataclass(frozen=True, kw_only=True)
class FirstArguments:
    """The arguments from which the settings module is written."""

    domain: str
    machines: Sequence[str]
    witness: str | None
    backup: str | None
    balancer: bool
    dns: str | None
    base_settings: str | None

    def as_settings(self) -> DeploySettings:
        """Return the LITEFS_DEPLOY that these arguments stand for. Raise DeployError."""
        machines = {f"web{number}": machine for number, machine in enumerate(self.machines, 1)}
        raw = {"DOMAINS": [self.domain.lower()], "MACHINES": machines, "BALANCER": self.balancer, "DNS": self.dns}
        if self.witness is not None:
            machines["witness"] = self.witness
            raw["WITNESSES"] = ["witness"]
        return parse_deploy_settings(raw)

    def check_one_domain(self) -> None:
        """Raise DeployError if the first machine is rather a second domain. As a node, it would be an arbitrary one."""
        name, *others = self.machines
        if not others or not is_domain(name.lower()):
            return
        is_twin = name.lower().removeprefix("www.") == self.domain.lower().removeprefix("www.")
        # A list of host names is ambiguous, and one beside addresses or users is not.
        if is_twin or any("@" in other or ("." in other and not is_domain(other.lower())) for other in others):
            raise DeployError(
                f"The command takes one domain, and then the machines. If {name} is a further domain, leave it out, "
                f'and add it to LITEFS_DEPLOY["DOMAINS"] after the first deploy. If it is a machine, write USER@{name}.'
            )

    def backup_url(self) -> str | None:
        try:
            return self.backup and validators.backup_url(self.backup)
        except ValueError as error:
            raise DeployError(f"--backup {validators.redacted(self.backup or '')!r} {error}.") from error

    def check_matches(self, file: SettingsFile, deploy: DeploySettings, loaded: LoadedSettings) -> None:
        """Raise DeployError if the existing file contradicts an argument. An option that was not given matches."""
        wanted = self.as_settings()
        if not (
            wanted.domains[0] == deploy.domains[0]
            and _destinations(wanted) == _destinations(deploy)
            and self.backup_url() in (None, loaded.values["LITEFS"].get("BACKUP"))
            and (deploy.balancer or not self.balancer)
            and self.dns in (None, deploy.dns)
            and self.base_settings in (None, base_module(file.text))
        ):
            raise DeployError(
                f"{file.path} differs from these arguments. Edit the file, and run litefs_deploy without them. For a "
                "further site, such as staging, add --deployment NAME."
            )


def _destinations(deploy: DeploySettings) -> set[tuple[str, bool]]:
    """Return the machines and whether they are witnesses. The owner may have changed their names."""
    return {(destination, name in deploy.witnesses) for name, destination in deploy.machines.items()}


@dataclass(frozen=True, kw_only=True)
class Draft:
    """The settings module, before the fixes for the site are known."""

    project: Path  # the directory of manage.py
    values: Mapping[str, object]  # for the template
    own: Fix  # the part of LITEFS_DEPLOY that production has, or the site's own settings for litefs_local
    has_jobs: bool = True  # False if the owner wants neither workers nor a schedule

    def render(self, fix: Fix) -> str:
        """Return the text of the module with this fix."""
        whole = Fix.combine([self.own, fix])
        added = {
            "workers": _as_code(whole.workers),
            "schedule": _as_python(whole.schedule),
            "directories": _as_code(whole.directories),
            "shared_directories": _as_code(whole.shared_directories),
            "include": _as_code(whole.include),
            "lines": whole.settings,
            "mail_admins": MAIL_ADMINS,
        }
        return render(self.project, "litefs_settings.py-tpl", {**self.values, **added})


def draft_settings(
    file: SettingsFile, first: FirstArguments, checkout: Loader, console: Console, *, is_dry_run: bool = False
) -> Draft:
    """Load the site's own settings, and ask the owner what they do not show."""
    deploy = first.as_settings()
    backup = first.backup_url()
    module = _choose_module(file, first)
    console.note(f"The machines' settings extend {module}. To choose others, use --base-settings.")
    environment = readable_variables(file.project / file.env_file)
    text = f"from {module} import *"
    loader = checkout.having(environment)
    loaded = loader.load_valid_settings(text, file.env_file)
    loader = loader.having(loaded.stand_ins)
    key_variable = _key_variable(loader, text, loaded)
    if not environment.get(key_variable) and not environment.get("SECRET_KEY"):
        fix = f"To keep the site's own, set {key_variable} in {file.env_file}."
        console.note(f"The machines get a new SECRET_KEY. {fix}")
    project = Project(
        directory=file.project,
        root=find_root(file.project),
        deployment=file.name,
        file=file.path.name,
        deploy=deploy,
        loaded=loaded,
    )
    compiles = _lacks_translations(project)
    place = _find_place(deploy, console)
    values = {
        "media_root": _new_media_root(project),
        "module": module,
        "env_file": file.env_file,
        "key_variable": key_variable,
        "debug_variable": _as_python(_debug_variable(loader, text, loaded)),
        "domain": json.dumps(deploy.domains[0]),  # JSON's strings and lists are valid Python
        "machines": _as_python(deploy.machines),
        "witnesses": json.dumps(deploy.witnesses),
        "site": "" if vars(place) == vars(SiteLayout()) else place.NAME,
        "port": place.RELAY_PORT,
        "balancer": deploy.balancer,
        "dns": deploy.dns,
        "backup": backup and json.dumps(backup),
        "bind_address": "::" if any(map(_has_only_ipv6, deploy.machines.values())) else "0.0.0.0",
        "database_names": json.dumps(_database_names(loaded, console), ensure_ascii=False),
        "renamed_databases": _as_python(_renamed_databases(loaded)),
        "build": json.dumps([f"python manage.py {command}" for command in _build_commands(loaded, compiles)]),
        "packages": json.dumps(["gettext"] if compiles else []),
    }
    if inherited := Inherited.find(file, checkout, console, is_dry_run=is_dry_run):
        return Draft(
            project=file.project, values={**values, **inherited.values}, own=inherited.fix, has_jobs=inherited.has_jobs
        )
    values["public_uploads"] = _public_uploads(file, loaded, console, is_dry_run=is_dry_run)
    return Draft(project=file.project, values=values, own=_own_choices(loaded, deploy))


def _find_place(deploy: DeploySettings, console: Console) -> SiteLayout:
    """Return a name and ports that no other site has on these machines."""
    cluster = Cluster(deploy, console)
    with suppress(DeployError):  # the checks report it, together with the other problems
        cluster.connect()
    return choose_place(cluster.machines, deploy.domains[0])


def _own_choices(loaded: LoadedSettings, deploy: DeploySettings) -> Fix:
    """Return the directories and the jobs in the site's own LITEFS_DEPLOY. Raise DeployError if one is invalid."""
    raw = loaded.values.get("LITEFS_DEPLOY", {})
    used = {key: raw[key] for key in ("DIRECTORIES", "SHARED_DIRECTORIES", "WORKERS", "SCHEDULE") if key in raw}
    own = parse_deploy_settings({**used, "DOMAINS": deploy.domains, "MACHINES": deploy.machines})
    return Fix(
        shared_directories=own.shared_directories,
        directories=own.directories,
        workers=own.workers,
        schedule=own.schedule,
    )


def _public_uploads(file: SettingsFile, loaded: LoadedSettings, console: Console, *, is_dry_run: bool) -> str:
    """Return the code for PUBLIC_UPLOADS: the site's own value, or the owner's answer."""
    own = loaded.values.get("LITEFS_DEPLOY", {}).get("PUBLIC_UPLOADS")
    if own is not None or not upload_access.has_uploads():
        return str(own) if isinstance(own, bool) else _as_code(own or [])
    if is_dry_run:
        is_public = upload_access.assume(console, "The dry run assumes")
    else:
        is_public = upload_access.ask(console, file.path.name)
    return "True" if is_public else "[]"


def _choose_module(file: SettingsFile, first: FirstArguments) -> str:
    """Return the module that the owner has named, or else the one for production."""
    module = first.base_settings or settings.SETTINGS_MODULE or ""
    if not re.fullmatch(r"\w+(\.\w+)*", module):
        raise DeployError(f"{module!r} is no settings module. Name one like this: --base-settings mysite.production")
    if first.base_settings or not (is_default_module(file.project, module) or is_for_development(module)):
        return module
    modules = modules_for(file.name, module)
    if not modules and is_for_development(module):
        return extended_by(module) or module
    found = [name for name, path in modules.items() if is_complete(path)]
    if len(found) > 1 and module not in found:
        choices = " or ".join(found)
        raise DeployError(f"The site has several settings for production. Add --base-settings with {choices}.")
    return found[0] if len(found) == 1 else module


def _key_variable(loader: Loader, text: str, loaded: LoadedSettings) -> str:
    """Return the variable from which the site takes its SECRET_KEY.

    The settings load again, with a different value in each candidate. The key then shows which one they have used.
    """
    if loaded.values.get("SECRET_KEY") == loader.variables["SECRET_KEY"] and "SECRET_KEY" in loaded.variables:
        # The variable SECRET_KEY may be only the fallback for this one.
        names = [name for name in loaded.unset if name.endswith("DJANGO_SECRET_KEY")]
    else:
        names = [name for name in loaded.variables if re.fullmatch(r"\w*(SECRET|KEY)", name, re.ASCII)]
    if not names:
        return "SECRET_KEY"
    values = {name: name.ljust(_KEY_LENGTH, "x") for name in names}
    key = str(loader.having(values).load_settings(text).values.get("SECRET_KEY"))
    return next((name for name, value in values.items() if value == key), "SECRET_KEY")


def _debug_variable(loader: Loader, text: str, loaded: LoadedSettings) -> dict[str, str]:
    """Return the variable and the value that turn DEBUG off in the site's own settings, if it is on."""

    def files_with_debug(result: LoadedSettings) -> set[str]:
        return {path for path in result.with_debug if is_in_project(Path(path), loader.project)}

    before = files_with_debug(loaded)
    if not before:
        return {}
    for name in dict.fromkeys(name for name in loaded.variables if "DEBUG" in name):
        for value in ("False", "0", "false", ""):
            changed = loader.having({name: value}).load_settings(text)
            # A proper subset: DEBUG is now off in some file, and on in no further one.
            if not changed.error and files_with_debug(changed) < before:
                return {name: value}
    return {}


def _database_names(loaded: LoadedSettings, console: Console) -> dict[str, str]:
    """Return the file name of each database that gets the ENGINE, also if it replaces a server."""
    own = loaded.values.get("DATABASES", {})
    local = local_databases()
    names = {}
    for alias, database in ({"default": {}} | own).items():
        engine = str(database.get("ENGINE", ""))
        if site_conf.uses_litefs(database):
            continue
        if ("sqlite" in engine or "spatialite" in engine) and not site_conf.is_in_memory(database):
            names[alias] = Path(local.get(alias) or database.get("NAME") or f"{alias}.sqlite3").name
        elif alias == "default" and alias in local:
            names[alias] = local[alias].name
            server = engine if engine and PLACEHOLDER not in engine else "a database server"
            console.note(f"Warning: the machines use SQLite like this computer, not {server}.")
    if not names and not any(map(site_conf.uses_litefs, own.values())):
        raise DeployError("DATABASES contains no SQLite file. litefs_django replicates only SQLite.")
    return names


def _renamed_databases(loaded: LoadedSettings) -> dict[str, str]:
    """Return the file name of each database that keeps its ENGINE, which uses LiteFS already, but has a path."""
    own = loaded.values.get("DATABASES", {})
    paths = {
        alias: Path(database.get("NAME") or "") for alias, database in own.items() if site_conf.uses_litefs(database)
    }
    return {alias: path.name for alias, path in paths.items() if len(path.parts) > 1}


def _new_media_root(project: Project) -> str:
    """Return the name of a directory for the uploads; "" if the machines can share the site's own MEDIA_ROOT."""
    own = project.loaded.values.get("MEDIA_ROOT")
    if own and is_in_project(project.path(own), project.root) and has_only_data(project.path(own), project.directory):
        return ""
    return unused_media_root(project.directory).name


def _lacks_translations(project: Project) -> bool:
    """Return True if the release has a .po file without its .mo file, usually because git ignores those."""
    if not project.loaded.values.get("USE_I18N", True):
        return False
    try:
        return not compiled_translations(project) <= project.files.paths
    except DeployError:  # git has failed, which the checks report
        return False


def compiled_translations(project: Project) -> set[Path]:
    """Return the .mo files that compilemessages creates in the release, and that Django loads."""
    named = [*map(project.path, project.loaded.values.get("LOCALE_PATHS", ()))]
    # The command does not search above manage.py.
    searched = {path for path in project.locale_directories if path in named or path.is_relative_to(project.directory)}
    sources = (path for path in project.files.paths if path.suffix == ".po" and path.parent.name == "LC_MESSAGES")
    return {path.with_suffix(".mo") for path in sources if not searched.isdisjoint(path.parents)}


def _build_commands(loaded: LoadedSettings, compiles: bool) -> Iterator[str]:
    if compiles:
        yield "compilemessages"
    if any("staticfiles" in name.lower() for name in loaded.values.get("INSTALLED_APPS", ())):
        yield "collectstatic --noinput"
    if loaded.has_app("compressor") and loaded.values.get("COMPRESS_OFFLINE"):
        if any(cache.get("LOCATION") for cache in loaded.values.get("CACHES", {}).values()):
            yield "createcachetable"  # the next command uses the cache, and BUILD begins with empty databases
        yield "compress --force"


def _as_code(texts: Sequence[str]) -> str:
    return json.dumps(texts, ensure_ascii=False)


def _as_python(texts: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return each key and its text as literals."""
    return [(json.dumps(key, ensure_ascii=False), json.dumps(text, ensure_ascii=False)) for key, text in texts.items()]


def _has_only_ipv6(destination: str) -> bool:
    with suppress(Unreachable):  # reported later
        return ":" in resolve_destination(destination)
    return False
