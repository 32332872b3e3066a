"""The results of litefs_status and litefs_check."""
