"""The messages between the nodes, and the connections that carry them."""
