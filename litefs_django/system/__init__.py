"""The operating system: locks, sockets, threads, processes and atomic writes. No Django."""
