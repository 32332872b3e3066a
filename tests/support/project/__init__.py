"""The project that the nodes of the tests run."""

# The pages with which tests look at a node's own copy.
OWN_COPY = ["/ping/", "/read/", "/page/*", "/authors/", "/has/", "/ledger/", "/file/*", "/disk/show/*", "/disk/count/"]
