"""Elects the primary, and copies its transactions to the other nodes. No Django."""
