"""Carries a request to the primary and its response back: headers, signatures, bodies and the HTTP client."""
