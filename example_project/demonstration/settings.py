"""The site's settings, with the app that stores the numbers of the demonstration."""

from board_site import settings
from board_site.settings import *  # noqa: F403

INSTALLED_APPS = [*settings.INSTALLED_APPS, "tally"]
ROOT_URLCONF = "demonstration.urls"
