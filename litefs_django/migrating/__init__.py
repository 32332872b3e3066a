"""Runs each operation of a migration once, also after an interruption (DESIGN.md)."""
