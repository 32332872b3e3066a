"""LiteFS itself: its binary, its API, its mount and its transaction files. No Django."""
