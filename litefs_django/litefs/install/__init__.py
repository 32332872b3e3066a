"""Finds or builds LiteFS, and checks that this machine can run it."""
