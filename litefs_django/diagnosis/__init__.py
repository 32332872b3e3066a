"""The checks of litefs_check: this machine, the running cluster and the storage of the backup. No Django."""
