"""Loads a copy of the release on the user's computer, and finds what would be wrong on the machines."""
