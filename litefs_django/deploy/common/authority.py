"""The issuer of the certificates that the machines show to visitors."""

import re


def has_own_authority(caddyfile: str) -> bool:
    """Return True if the site has replaced the public authority in public.Caddyfile. A staging server is a mistake."""
    has_own_server = re.search(r"^\s*dir\s+(?!\S*staging)\S", caddyfile, re.MULTILINE) is not None
    return bool(caddyfile) and ("issuer acme" not in caddyfile or has_own_server)
