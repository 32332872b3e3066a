"""The database backend. base.py is the place to start, and DESIGN.md explains the design."""
