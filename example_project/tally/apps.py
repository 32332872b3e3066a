"""App configuration of the tally."""

from django.apps import AppConfig


class TallyConfig(AppConfig):
    name = "tally"
