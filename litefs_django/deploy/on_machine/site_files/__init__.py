"""The program that keeps the files which a site has written on a machine (DESIGN.md).

It runs with the system's Python, so it imports only the standard library and its own modules.
"""
