"""Directories that all nodes share (DESIGN.md)."""
