"""Reaching other nodes: LiteFS's API, the applications, the supervisors, and the certificates for TLS."""
