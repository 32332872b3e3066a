"""Start, restart and stop the processes of a node."""
