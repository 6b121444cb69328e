"""`epochfence backup`: add what is new in a log to a location, as a recovery point.

    epochfence backup s3://backups/payments --every 1m

`audit/backups` explains *location*, *point* and *base*, and reads them. Start at `run.py`. `pruning.py` deletes
the objects that no point needs.
"""
