"""Copies and replaces whole databases: import, export, restore, recover, shrink, and move to SQLite."""
