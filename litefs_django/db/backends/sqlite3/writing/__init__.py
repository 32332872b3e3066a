"""Locks, commits and confirms writes. transaction.py is the place to start."""
