"""Points the domains' DNS records to the machines that serve visitors (DESIGN.md)."""
