"""Template context for the footer, which shows the node that served the page."""

from django.conf import settings
from django.http import HttpRequest

import litefs_django


def context(request: HttpRequest) -> dict[str, object]:
    """Context processor. Returns functions, so that pages without a footer do not access LiteFS."""
    return {
        "node_status": litefs_django.status,
        "node_position": litefs_django.position,
        "node_urls": lambda: node_urls(request),
    }


def node_urls(request: HttpRequest) -> dict[str, str]:
    """Return the URLs of all nodes by name; none if LiteFS is disabled.

    Browsers keep the cookies of localhost and 127.0.0.1 apart, so the URLs use the host name of the request.
    """
    urls = {name: node.get("PUBLIC_URL", node["URL"]) for name, node in settings.LITEFS.get("NODES", {}).items()}
    if request.get_host().startswith("localhost:"):
        urls = {name: url.replace("//127.0.0.1:", "//localhost:") for name, url in urls.items()}
    return urls
