"""Keeps the domains' DNS records on the machines that serve visitors (DESIGN.md)."""
