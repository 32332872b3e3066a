"""The parts of `tests.faults.soak` that the cases of table.py do not use."""
