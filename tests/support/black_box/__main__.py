"""`python -m tests.support.black_box` plays 5,000 seeds. `--show SEED` prints one scenario."""

import argparse
import gc
import sys
from collections import Counter
from functools import partial

from tests.support.black_box.bystanders.limits import Limit
from tests.support.black_box.bystanders.play import play_bystanders
from tests.support.black_box.defaults.play import play_defaults
from tests.support.black_box.hardships import HARDSHIPS
from tests.support.black_box.obedient import play_obedient
from tests.support.black_box.owners.play import play_owners
from tests.support.black_box.play import play, play_reused_ids
from tests.support.black_box.tenants.keyring import play_keyring
from tests.support.black_box.tenants.play import play_tenants


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=5_000, help="the number of seeds")
    parser.add_argument("--show", type=int, metavar="SEED")
    parser.add_argument("--reused-ids", action="store_true", help="draw expiry, a second log and conflicting keys")
    parser.add_argument("--operator", action="store_true", help="add a burst, slow undos and an operator")
    parser.add_argument("--obedient", action="store_true", help="the model does whatever a text permits")
    parser.add_argument("--hardships", nargs="*", choices=HARDSHIPS, help="use these, and not those that a seed draws")
    parser.add_argument("--bystanders", action="store_true", help="draw older records, reused ids and an outsider")
    parser.add_argument("--let-in", nargs="*", default=[], choices=Limit.__members__, help="limits of --bystanders")
    parser.add_argument("--defaults", action="store_true", help="draw the guide's tools, in chats and in tasks")
    parser.add_argument("--tenants", action="store_true", help="the same for three customers, whose names collide")
    parser.add_argument("--owners", action="store_true", help="draw edits during a doubt, and users who share keys")
    parser.add_argument("--keyring", action="store_true", help="--tenants, encrypted, with outages and an erasure")
    options = parser.parse_args()
    scenario_of = partial(play, has_operator=options.operator, hardships=options.hardships)
    if options.reused_ids:
        scenario_of = play_reused_ids
    if options.obedient:
        scenario_of = partial(play_obedient, hardships=options.hardships)
    if options.bystanders:
        scenario_of = partial(play_bystanders, let_in=[Limit[name] for name in options.let_in])
    if options.defaults:
        scenario_of = play_defaults
    if options.tenants:
        scenario_of = play_tenants
    if options.keyring:
        scenario_of = play_keyring
    if options.owners:
        scenario_of = play_owners
    if options.show is not None:
        scenario = scenario_of(options.show)
        print(scenario.plan, *scenario.trace, *scenario.faults, sep="\n")
        return int(bool(scenario.faults))
    gc.freeze()  # the collector need not visit the imported modules
    gc.set_threshold(50_000)
    kinds = Counter()
    failed = 0
    alerted = 0
    for seed in range(options.first, options.first + options.seeds):
        scenario = scenario_of(seed)
        alerted += bool(scenario.alerts)
        if scenario.faults:
            failed += 1
            kinds.update({kind for kind, _ in scenario.faults})
            print(f"seed {seed}:", "; ".join(": ".join(fault) for fault in scenario.faults), flush=True)
    print(f"{options.seeds} seeds, {alerted} with an open alert, {failed} with a fault {dict(kinds)}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
