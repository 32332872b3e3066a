"""Runs a node's processes, watches them, and hands over the primary role. DESIGN.md explains how."""
