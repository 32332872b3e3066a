"""The example's settings with a strict Content-Security-Policy, which needs Django 6.1."""

from typing import Any

from django.utils.csp import CSP

from board_site import settings
from tests.support.project import settings as project

globals().update((name, value) for name, value in vars(settings).items() if name.isupper())

DEBUG = False
LITEFS = project.LITEFS
PASSWORD_HASHERS = project.PASSWORD_HASHERS
MIDDLEWARE = [*settings.MIDDLEWARE, "django.middleware.csp.ContentSecurityPolicyMiddleware"]
SECURE_CSP = {"default-src": [CSP.SELF], "script-src": [CSP.NONCE], "style-src": [CSP.NONCE]}
TEMPLATES: Any = settings.TEMPLATES
TEMPLATES[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
