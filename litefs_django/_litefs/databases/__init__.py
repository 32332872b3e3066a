"""The databases as LiteFS stores them: the mount, transaction files, the WAL and positions."""
