"""Makes reads fast, and keeps them from blocking replication."""
