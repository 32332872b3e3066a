"""Recognises the GET requests with which a login provider sends a visitor back.

The provider's code is valid only once, and many views redeem it before their first write.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qsl

from django.http import HttpRequest

# OAuth 1, OpenID 2, OpenID Connect, SAML, and CAS's proxy callback.
_OWN_NAMES = frozenset({"oauth_verifier", "openid.sig", "id_token", "SAMLart", "SAMLRequest", "SAMLResponse", "pgtIou"})
# OAuth 2 sends one of these with "code", except to clients that rely on PKCE alone.
_BESIDE_CODE = frozenset({"state", "session_state", "iss", "scope"})
# Each callback has one of these parameters. A search is much faster than parsing, which most requests do not need.
_ANY_NAME = "|".join(re.escape(name) for name in [*_OWN_NAMES, "code", "ticket", "oauth_token"])
_CANDIDATE = re.compile(rf"(?:^|&)(?:{_ANY_NAME})=")
# Characters. Providers make longer random values; "?code=10115&state=NY" is an address.
_RANDOM_LENGTH = 16
# Random values often change between digits and letters, or into upper case. "SUMMER-SALE-2026-EU" does not.
_CHANGE = re.compile(r"(?<=\d)[A-Za-z]|(?<=[A-Za-z])\d|(?<=[a-z])[A-Z]")
_MIN_CHANGES = 4


def is_callback(request: HttpRequest) -> bool:
    """Return True if the parameters identify a login callback."""
    parameters = _parameters(request)
    if not parameters:
        return False
    if parameters.keys() & _OWN_NAMES:
        return True
    if _has_ticket(parameters) and _is_random(parameters["ticket"]):
        return True
    if _has_code_and_more(request, parameters):
        return _is_random(parameters["code"]) or _is_random(parameters.get("state"))
    return False


def may_be_callback(request: HttpRequest) -> bool:
    """Return True if the parameters may come from a login provider. The page may also just read."""
    parameters = _parameters(request)
    if _has_ticket(parameters) or "oauth_token" in parameters:
        return True
    return _has_code_and_more(request, parameters) or len(parameters.get("code", "")) >= _RANDOM_LENGTH


def _has_ticket(parameters: dict[str, str]) -> bool:
    """Return True if there is a service ticket or a proxy ticket of CAS."""
    return parameters.get("ticket", "").startswith(("ST-", "PT-"))


def _parameters(request: HttpRequest) -> dict[str, str]:
    query = request.META.get("QUERY_STRING")
    return dict(parse_qsl(query)) if query and _CANDIDATE.search(query) else {}


def _has_code_and_more(request: HttpRequest, parameters: dict[str, str]) -> bool:
    if "code" not in parameters:
        return False
    return bool(parameters.keys() & _BESIDE_CODE) or "callback" in request.path_info


def _is_random(value: str | None) -> bool:
    return value is not None and len(value) >= _RANDOM_LENGTH and len(_CHANGE.findall(value)) >= _MIN_CHANGES
