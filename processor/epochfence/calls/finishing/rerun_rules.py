"""Pure rules for whether a tool with `in_doubt="finish"` may be called afresh after its call was aborted.

Say `charge_card` timed out, and the same charge is requested again. That depends on the first call's `AttemptOutcome`:

    outcome       meaning                          may a charge remain?       rerun once the call is closed?
    None          still being determined           yes                        no
    KEPT          a late result was accepted       yes                        no
    NO_EFFECT     the card was not charged         no                         yes
    UNKNOWN       nobody could find out            unless there is an undo    if the tool is idempotent
    ROLLED_BACK   the charge is no longer wanted   no                         no
"""

from epochfence.calls.finishing.rules import RecoveryOptions
from epochfence.protocol.conventions.attempts import AttemptOutcome


def effect_may_remain(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    return outcome in (None, AttemptOutcome.KEPT) or (outcome is AttemptOutcome.UNKNOWN and not options.has_undo)


def can_rerun(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    return outcome is AttemptOutcome.NO_EFFECT or (outcome is AttemptOutcome.UNKNOWN and options.is_idempotent)


def can_rerun_without_operator(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    """A call closes without an operator if there is nothing to undo, or if the tool has an undo."""
    return can_rerun(options, outcome) and (outcome is AttemptOutcome.NO_EFFECT or options.has_undo)
