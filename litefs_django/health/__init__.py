"""Judges the health of a cluster: `facts` asks the nodes, and `judge` applies the `rules` to their answers."""
