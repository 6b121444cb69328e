"""The checks of `epochfence doctor`. Start at `doctor.py`."""
