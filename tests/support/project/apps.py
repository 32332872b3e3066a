from django.apps import AppConfig


class ProjectConfig(AppConfig):
    name = "tests.support.project"
    label = "cluster"
