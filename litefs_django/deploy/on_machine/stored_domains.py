"""Finds a domain for development in the database, where Django's and Wagtail's `Site` keep it."""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.conf import settings


def check_stored_domains() -> list[str]:
    """Return a warning for each `Site` from which links to another domain would be built."""
    site_settings: Any = settings
    domains = site_settings.LITEFS_DEPLOY["DOMAINS"]
    # Saving a Site clears the cache of one process only.
    restart = "Then run `litefs_deploy restart NODE` for each node, because its processes cache the old value."
    warnings = []
    if apps.is_installed("django.contrib.sites") and hasattr(site_settings, "SITE_ID"):
        for site in _sites("sites").filter(pk=site_settings.SITE_ID).exclude(domain__in=domains):
            warnings.append(
                f"Links in mails and sitemaps lead to {site.domain}, the domain of the Site in the database. "
                f'Change it to {domains[0]} in the admin, under "Sites". {restart}'
            )
    if apps.is_installed("wagtail"):
        for site in _sites("wagtailcore").filter(is_default_site=True):
            if site.hostname not in domains:
                warnings.append(
                    f"Wagtail's full URLs lead to {site.root_url}, its default site. Change the hostname to "
                    f'{domains[0]} and the port to 443 in its admin, under "Settings", "Sites". {restart}'
                )
    return warnings


def _sites(app_label: str) -> Any:
    return apps.get_model(app_label, "Site")._default_manager.all()
