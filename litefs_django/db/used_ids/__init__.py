"""Keeps ids and upload names from being used again after the data has gone back (DESIGN.md)."""

# The warning of each command that continues without the newest writes.
MAY_BE_REUSED = (
    "New rows and uploads may get the ids and names of lost ones, so a link to a lost one can open a new one."
)
