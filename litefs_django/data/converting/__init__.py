"""The steps of litefs_move: find the tables, copy them with SQL, and compare both sides through the ORM.

dumpdata and loaddata would cut microseconds, skip hidden relations and send signals.
"""
