"""The steps of litefs_run before it becomes the supervisor: checks, locks and configuration files."""
