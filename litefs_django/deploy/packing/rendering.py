"""Renders the templates. A project overrides one in the directory `litefs_deploy` beside its manage.py."""

from collections.abc import Mapping
from pathlib import Path

from django.template import Context, Engine, TemplateDoesNotExist, TemplateSyntaxError

from litefs_django.deploy.errors import DeployError

OVERRIDES = "litefs_deploy"
_TEMPLATES = Path(__file__).parents[1] / "templates"


def render(project: Path | None, name: str, values: Mapping[str, object]) -> str:
    """Return the text of a template. Nothing is escaped: quote the values for the file's format first.

    Without a `project`, no template is overridden.
    """
    directories = [project / OVERRIDES, _TEMPLATES] if project else [_TEMPLATES]
    engine = Engine(dirs=list(map(str, directories)), autoescape=False)
    context = Context(dict(values), autoescape=False, use_l10n=False)
    try:
        return engine.get_template(name).render(context)
    except (TemplateSyntaxError, TemplateDoesNotExist) as error:
        raise DeployError(f"{directories[0] / name} is not a valid template: {error}") from error
