"""Keeps each isolated run of a site away from real files and services (DESIGN.md)."""
