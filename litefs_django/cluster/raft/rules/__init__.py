"""The rules of the lease. Pure: no files, sockets or timers."""
