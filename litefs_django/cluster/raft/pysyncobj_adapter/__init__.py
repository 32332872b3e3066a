"""PySyncObj, with the guards that the lease needs. No other package imports it."""
