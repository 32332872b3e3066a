"""A middleware like those of django-hosts and django-tenants."""

from django.http import HttpRequest

from tests.support.project.compatibility import MiddlewareMixin


class SubdomainMiddleware(MiddlewareMixin):
    def process_request(self, request: HttpRequest) -> None:
        request.urlconf = f"{request.get_host().partition('.')[0]}.urls"
