"""Realistic mistakes in the package, each with the test of CI that finds it.

Add a fault to guarantees.py, subcommands.py or others.py. Choose the quickest test that finds it, with its parameters.
That test is neither a story nor exhaustive.
"""

from tests.seeded_faults import guarantees, others, subcommands

FAULTS = [*guarantees.FAULTS, *subcommands.FAULTS, *others.FAULTS]
