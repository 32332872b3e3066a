"""Probes, which report facts. Only the fence acts by itself."""
