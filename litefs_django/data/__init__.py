"""Copies and replaces whole databases: import, export, restore, shrink, and the move from another database."""
