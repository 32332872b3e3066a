"""The layout of this process's site. Code on the owner's computer takes it from the settings."""

import os

from litefs_django.deploy.layout import FIRST_SITE, NODE_PORTS, SiteLayout

# templates/run and the DNS service's unit set these variables.
here = SiteLayout(os.environ.get("LITEFS_SITE", FIRST_SITE), int(os.environ.get("LITEFS_SITE_PORT", NODE_PORTS[0])))
