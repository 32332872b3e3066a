"""How the nodes agree on one primary and copy its transactions. No Django."""
