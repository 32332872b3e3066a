"""Collects what a release consists of, on the computer of the user."""
