"""The files and the shared memory through which the processes of one node inform each other. No Django."""
