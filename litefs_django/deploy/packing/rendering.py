"""Renders the templates. A project overrides one in the directory `litefs_deploy` beside its manage.py."""

from collections.abc import Mapping
from pathlib import Path

from django.template import Context, Engine, TemplateDoesNotExist, TemplateSyntaxError

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError

OVERRIDES = "litefs_deploy"
_TEMPLATES = Path(__file__).parents[1] / "templates"


def render(project: Path, name: str, values: Mapping[str, object]) -> str:
    """Return the text of a template. Nothing is escaped: quote the values for the file's format first."""
    engine = Engine(dirs=[str(project / OVERRIDES), str(_TEMPLATES)], autoescape=False)
    context = Context({"layout": layout, **values}, autoescape=False, use_l10n=False)
    try:
        return engine.get_template(name).render(context)
    except (TemplateSyntaxError, TemplateDoesNotExist) as error:
        raise DeployError(f"{project / OVERRIDES / name} is not a valid template: {error}") from error
