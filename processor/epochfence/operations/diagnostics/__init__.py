"""`epochfence doctor`: read-only checks of a log, its cluster and its processors. Start at `doctor.run_checks`.

Each *check* produces *findings* (`Diagnosis`), with a severity, a subject and a message that says what to do:

    CRITICAL results[0]: it has no leader, so it cannot be read or written: start broker 2

A `DoctorReport` collects them, and is healthy if none is more severe than a NOTE.
"""
