"""The state of the lease, replicated by Raft among the nodes. See DESIGN.md."""
