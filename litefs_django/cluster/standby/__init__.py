"""Synchronous replication: a write is acknowledged once another node has received it. See DESIGN.md."""
