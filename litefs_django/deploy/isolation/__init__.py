"""Keeps each trial of a site away from real files and services (DESIGN.md)."""
