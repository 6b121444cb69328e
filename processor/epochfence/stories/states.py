"""The names of `epochfence.call_view.states` as release 0.3.0 had them."""

from epochfence.call_view.states import State, state_after, state_named, state_of_record, taken_back

__all__ = ["State", "state_after", "state_named", "state_of_record", "taken_back"]
