"""Threads that detect a fault, and react to it."""
