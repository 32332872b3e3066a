"""Runs a view on this node as on one machine: its middleware, signal receivers, caches and other databases."""
