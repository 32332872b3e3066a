"""Continuous backup to object storage in Litestream's format, and restores (DESIGN.md)."""
