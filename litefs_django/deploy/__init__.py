"""`manage.py litefs_deploy`. Only that command imports this package. DESIGN.md explains it."""
