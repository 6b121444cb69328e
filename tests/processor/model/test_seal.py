"""The rules of *The seal* hold wherever a late request arrives, and each of them is needed (seal_model.py)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from epochfence.cli import explore as explore_verb
from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.protocol.seal import Seal as ProductSeal
from epochfence.protocol.seal import SealHead as ProductHead
from epochfence.simulation.seal_checks import ReaderChecks
from epochfence.simulation.seal_model import (
    ALL_RULES,
    INITIAL_CHECKPOINT,
    PARTITIONS,
    ModelCluster,
    ModelDecision,
    ModelProcessor,
    RefusedError,
    SealRules,
    ViolationError,
)
from epochfence.simulation.seal_scenarios import (
    FaultSchedule,
    LateEndTxnScenario,
    RebalanceScenario,
    iter_failures,
    iter_schedules,
)
from tests.support.independent.seal import Head, Seal

PART = 29
"""Each so many-th order is tried: a prime, so that every kind of order is among them."""
RACES = range(400)


def orders() -> list[FaultSchedule]:
    return list(iter_schedules())[::PART]


def stories(rules: SealRules = ALL_RULES, **given: Any) -> Iterator[LateEndTxnScenario]:
    return (LateEndTxnScenario(order, rules, **given) for order in orders())


def races(rules: SealRules = ALL_RULES) -> Iterator[RebalanceScenario]:
    return (RebalanceScenario(seed, rules) for seed in RACES)


def take(seal: Seal[ModelDecision], decision: ModelDecision) -> list[ModelDecision]:
    checkpoint = decision.checkpoint
    if checkpoint is None:
        return seal.take(decision, decision.seq)
    return seal.take(decision, decision.seq, checkpoint.chain, checkpoint.continues)


def without(*names: str) -> SealRules:
    """The readers use the judge's seal, from which the rules `void` and `continues` can be removed."""

    def reader(head):
        seal = Seal(head and Head(head.seq, head.chain))
        if "void" in names:
            seal.drop_run = lambda: None
        if "continues" in names:
            seal.counts = lambda continues: True
        return partial(take, seal)

    return ALL_RULES._replace(reader_factory=reader, **dict.fromkeys(set(names) - {"void", "continues"}, False))


def test_the_explorer_tries_the_seal_that_runs_in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    explore = partial(CliRunner().invoke, app, catch_exceptions=False)
    sound = explore(["explore", "--seal", "--states", "100", "--json"])
    assert sound.exit_code == 0
    assert json.loads(sound.output) == {"orders": 100, "races": 100, "complete": False, "broken": {}}
    monkeypatch.setattr(ProductSeal, "_void_current_run", lambda seal: None)
    broken = explore(["explore", "--seal", "--states", "100"])
    assert broken.exit_code == 1
    assert "PROPERTY FAIL" in broken.output


@pytest.mark.parametrize("options", ["--seal --break final", "--seal --two-calls", "--seal --trace t.jsonl"])
def test_an_option_without_an_effect_is_refused(options: str) -> None:
    mode, ignored, *_ = options.split()
    with pytest.raises(UsageError, match=f"{ignored} has no effect with {mode}"):
        CliRunner().invoke(app, ["explore", "--states", "1", *options.split()], catch_exceptions=False)


def test_a_program_calls_the_verbs_function_as_in_0_1_0(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(typer.Exit):
        explore_verb.explore(states=5)
    assert "EXPLORE" in capsys.readouterr().out


def test_nothing_is_lost_or_doubled_wherever_the_request_arrives() -> None:
    for order in orders():
        LateEndTxnScenario(order).run()


def test_a_slot_that_stood_still_decides_nothing_of_what_it_has_lost() -> None:
    for race in races():
        race.run()


@pytest.mark.parametrize(
    ("left_out", "found"),
    [
        ("seal", "a lookup by seq finds a decision that is not sealed"),
        ("void", "an input is decided twice or never"),
        ("reinit_after_abort", "a processor's state differs from a replay of the sealed log"),
        ("restore_after_abort", "a processor's state differs from a replay of the sealed log"),
        ("offsets_carry_seq", "decisions were lost"),
        ("tombstone_checkpoint", "a processor's state differs from a replay of the sealed log"),
        ("compare_checkpoint", "a processor's state differs from a replay of the sealed log"),
        ("position_at_checkpoint", "a reader that resumes from its saved position misses or repeats a decision"),
        ("lookup_reads_to_checkpoint", "a lookup by seq finds a decision that is not sealed"),
    ],
)
def test_without_a_rule_some_order_goes_wrong(left_out: str, found: str) -> None:
    assert found in iter_failures(stories(without(left_out)))


def test_the_offsets_are_needed_first_and_last() -> None:
    """Sent once, they are committed by the late request, and nothing is left that fences a slot."""
    assert any(iter_failures(races(without("offsets_first_and_last"))))


def test_a_checkpoint_that_names_the_one_before_protects_readers_from_a_slot_that_breaks_a_rule() -> None:
    """It goes on from what it had in memory; here only the readers judge."""

    def judged_by_readers(rules: SealRules) -> Iterator[LateEndTxnScenario]:
        for story in stories(rules):
            story.readers.check_processor_state = lambda slot, readers=story.readers: readers.poll()  # type: ignore[method-assign]
            yield story

    doubled = "an input is decided twice or never"
    assert doubled not in set(iter_failures(judged_by_readers(without("restore_after_abort"))))
    assert doubled in iter_failures(judged_by_readers(without("restore_after_abort", "continues")))


def test_a_cluster_that_takes_writes_without_asking_may_leave_a_transaction_open_for_ever() -> None:
    """So transaction.partition.verification.enable stays on."""
    assert "a transaction that nobody ends is open for ever" in iter_failures(stories(verifies_partitions=False))


# ---- decisions that are really lost ------------------------------------------------------------------------------


def lose(cluster: ModelCluster, number: str, transactions: int) -> None:
    """The last ones of a partition, as an unclean election or a person takes them away."""
    log = cluster.logs["decisions" + number]
    for _ in range(transactions):
        attempt = log[-1].value.attempt
        while log and log[-1].value.attempt == attempt:
            log.pop()


def decided(rules: SealRules, *transactions: tuple[tuple[int, int], str]) -> ModelCluster:
    cluster = ModelCluster()
    slot = ModelProcessor(cluster, rules)
    for counts, tables in transactions:
        for step in slot.plan_requests(slot.prepare_writes(counts, tables), "ascending", "first"):
            slot.send_request(*step)
    return cluster


ONE_EACH = (1, 1), ""


def test_a_start_refuses_where_decisions_are_lost() -> None:
    for rules in (ALL_RULES, without("detect_lost_decisions")):
        cluster = decided(rules, ONE_EACH, ONE_EACH, ONE_EACH)
        readers = ReaderChecks(cluster, rules)
        readers.poll()
        lose(cluster, "1", 2)
        if rules == ALL_RULES:
            with pytest.raises(RefusedError, match="lost"):
                ModelProcessor(cluster, rules)
            continue
        slot = ModelProcessor(cluster, rules)
        cluster.marker_count += 1
        with pytest.raises(ViolationError, match="withdrawn or replaced"):
            readers.check_processor_state(slot)


def test_the_loss_of_the_very_newest_transaction_is_told_once_the_table_was_written_after_it() -> None:
    cluster = decided(ALL_RULES, ONE_EACH, ONE_EACH)
    lose(cluster, "1", 1)
    ModelProcessor(cluster, ALL_RULES)  # a known limit
    cluster = decided(ALL_RULES, ONE_EACH, ONE_EACH, ((0, 0), "01"))
    lose(cluster, "1", 1)
    with pytest.raises(RefusedError, match="lost"):
        ModelProcessor(cluster, ALL_RULES)


# ---- the product reads as the model does -------------------------------------------------------------------------


def as_the_product_reads(
    log: list[ModelDecision],
) -> tuple[list[ModelDecision], list[ModelDecision], list[ModelDecision]]:
    """(what counts, what is void, what is not sealed yet)"""
    seal: ProductSeal[ModelDecision] = ProductSeal(ProductHead(0, INITIAL_CHECKPOINT.chain))  # type: ignore[arg-type]
    sealed: list[ModelDecision] = []
    for decision in log:
        checkpoint: Any = decision.checkpoint
        if checkpoint is not None:
            chain = SimpleNamespace(decisions=checkpoint.chain)
            checkpoint = SimpleNamespace(seq=checkpoint.seq, chain=chain, continues=checkpoint.continues)
        sealed += seal.add(decision, decision.seq, checkpoint)
    return sealed, seal.drain_void(), seal.unsealed


def as_the_model_reads(
    log: list[ModelDecision],
) -> tuple[list[ModelDecision], list[ModelDecision], list[ModelDecision]]:
    seal: Seal[ModelDecision] = Seal(Head(0, INITIAL_CHECKPOINT.chain))
    sealed = [one for decision in log for one in take(seal, decision)]
    return sealed, seal.void, seal.run


def test_the_product_counts_the_same_decisions() -> None:
    """Also in logs that only slots without the rules leave behind, and where decisions are lost."""
    chance, void, unsealed = Random(1), 0, 0
    everything: list[LateEndTxnScenario | RebalanceScenario] = [
        *stories(without("restore_after_abort")),
        *races(without("offsets_first_and_last")),
    ]
    for story in everything:
        list(iter_failures([story]))
        for number in PARTITIONS:
            log = story.cluster.read_committed("decisions" + number)
            read = as_the_model_reads(log)
            assert as_the_product_reads(log) == read
            void, unsealed = void + bool(read[1]), unsealed + bool(read[2])
            at = chance.randrange(len(log))
            del log[at : at + chance.choice((1, 1, 2, 3))]
            assert as_the_product_reads(log) == as_the_model_reads(log)
    assert void > 50
    assert unsealed > 0
