"""Failover without Consul: the process that gives LiteFS its lease. See DESIGN.md."""
