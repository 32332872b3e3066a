"""Optional app with the storages and views for uploads, in a shared directory or in the database."""
