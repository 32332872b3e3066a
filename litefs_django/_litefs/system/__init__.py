"""The operating system: locks, sockets, threads, atomic writes and shared memory."""
