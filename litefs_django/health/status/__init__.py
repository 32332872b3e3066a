"""The state of a node and of the cluster, as litefs_status and `litefs_django.status()` report it."""
