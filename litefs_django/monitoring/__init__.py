"""Publishes the health of a node: the endpoints under /litefs/, metrics and signals."""
