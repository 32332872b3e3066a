"""The database backend, and what the app knows about a site's reads and writes."""
