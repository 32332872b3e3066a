"""The project that the nodes of the tests run."""

# The pages with which tests look at a node's own copy.
from __future__ import annotations

OWN_COPY = ["/ping/", "/read/", "/page/*", "/authors/", "/has/", "/ledger/", "/file/*", "/disk/show/*", "/disk/count/"]
