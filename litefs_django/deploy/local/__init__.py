"""Runs the site on the owner's computer, as a cluster."""
