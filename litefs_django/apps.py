from __future__ import annotations

from django.apps import AppConfig, apps

from litefs_django.management.excepthook import install_excepthook


class LiteFSConfig(AppConfig):
    name = "litefs_django"
    label = "litefs_django"
    verbose_name = "LiteFS"

    def ready(self) -> None:
        # These imports read the settings.
        from litefs_django import checks, conf  # noqa: F401  # importing checks registers them

        conf.prepare_tests()
        conf.hide_alert_urls()
        install_excepthook()
        if conf.is_enabled():
            from litefs_django.forwarding.other_middleware import convert_forward_requests

            convert_forward_requests()
        if apps.is_installed("django_prometheus"):
            from litefs_django.monitoring import query_metrics  # noqa: F401  # importing it connects a signal
