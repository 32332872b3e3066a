"""Turns the problems of a cluster into messages to its owner. DESIGN.md explains how."""
