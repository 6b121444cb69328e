"""The mutants: each is one thing that somebody might well get wrong, and who is to notice."""
# One mutant a line, for a table is easier to read than a page of brackets.
# ruff: noqa: E501
# fmt: off

from tests.support.mutants.swap import Mutant

_FOLD = "epochfence.protocol.fold"
_RECORDS = "epochfence.protocol.records"
_PARTITION = "epochfence.protocol.partition"
_SEAL = "epochfence.protocol.seal"
_TASK = "epochfence.engine.task"
_MERGE = "epochfence.engine.merge"
_CHAIN = "epochfence.log.running_hash"
_RECOVERY = "epochfence.engine.startup_recovery"
_TABLE_TOPIC = "epochfence.engine.table_topic"
_TABLE_WRITING = "epochfence.engine.table_writing"
_REFOLD = "epochfence.engine.table_catch_up"
_WATCHDOG = "epochfence.engine.watchdog"


def _fold(name: str, old: str, new: str, caught_by: str = "explorer") -> Mutant:
    return Mutant(name, _FOLD, old, new, caught_by)


FOLD = (
    # ---- the fence
    _fold("no fence on a timeout", "record.live_epoch += 1", "record.live_epoch += 0"),
    _fold("an epoch is leapt over", "record.live_epoch += 1", "record.live_epoch += 2"),
    _fold(
        "compensate before the bump",
        "        epoch=record.live_epoch,\n        incarnation=_require_incarnation(record),\n        runner=None,\n",
        "        epoch=record.live_epoch - 1,\n        incarnation=_require_incarnation(record),\n        runner=None,\n",
    ),
    _fold(
        "fence after the commit",
        "    if record.status is Status.COMMITTED and record.live_epoch_is_done:\n        return R14_ALREADY_COMMITTED\n",
        "",
    ),
    _fold("a raised epoch keeps its kind", "    record.kind = kind\n", ""),
    _fold("the status stays INFLIGHT", "        record.status = Status.COMPENSATING\n", "        pass\n"),
    # ---- comparing epochs
    _fold("a stale epoch is heard", "    if epoch < record.live_epoch:", "    if False:"),
    _fold("a future epoch is heard", "    if epoch > record.live_epoch:", "    if False:"),
    _fold("the next epoch is heard", "    if epoch > record.live_epoch:", "    if epoch > record.live_epoch + 1:", "case"),
    _fold("> where >= was meant", "    if epoch < record.live_epoch:", "    if epoch < record.live_epoch - 1:"),
    _fold("the live epoch is stale", "    if epoch < record.live_epoch:", "    if epoch <= record.live_epoch:"),
    _fold(
        "a missing epoch is the live one",
        "    if check_well_formed(event, max_body_bytes) is not None:\n        return R9_ILL_FORMED\n    epoch = event.epoch\n",
        "    epoch = event.epoch if event.epoch is not None else record.live_epoch\n",
        "trace",
    ),
    _fold("epoch 0 is well-formed", "event.epoch is None or event.epoch < 1", "event.epoch is None", "row"),
    _fold("an empty execution_id will do", "    if not event.execution_id:\n", "    if False:\n", "reference"),
    _fold("a success without a payload", "Reason.MALFORMED if event.outcome is Outcome.SUCCESS else None", "None", "row"),
    _fold("a body of any size", "Reason.OVERSIZED if len(event.payload) > max_body_bytes else None", "None", "row"),
    # ---- who may speak
    _fold("another life is heard", "        return R8_WRONG_INCARNATION\n    if check_well_formed", "        pass\n    if check_well_formed", "case"),
    _fold("a tool speaks in a compensation", "    if record.kind is Kind.COMPENSATION:\n", "    if False:\n", "trace"),
    _fold("a compensator speaks in a call", "    if record.kind is Kind.CALL:\n        return R19_UNEXPECTED_UNDO\n", "", "trace"),
    _fold("a cancelled call opens", "            return R2_OPEN_CANCELLED\n", "            return R1_OPEN\n"),
    _fold("a call is opened twice", "        return R3_DUPLICATE_CALL if is_duplicate else R4_CONFLICTING_CALL\n", "        return R1_OPEN if is_duplicate else R4_CONFLICTING_CALL\n"),
    _fold("other arguments are the same call", "        return R3_DUPLICATE_CALL if is_duplicate else R4_CONFLICTING_CALL\n", "        return R3_DUPLICATE_CALL\n", "case"),
    _fold("a duplicate commits again", "        return R20_DUPLICATE_RESULT if is_duplicate else R21_CONFLICTING_RESULT\n", "        return R23_COMMIT_RESULT if is_duplicate else R21_CONFLICTING_RESULT\n"),
    _fold("a conflict is a duplicate", "        return R20_DUPLICATE_RESULT if is_duplicate else R21_CONFLICTING_RESULT\n", "        return R20_DUPLICATE_RESULT\n"),
    # ---- what commits
    _fold("UNKNOWN commits", "    if event.outcome is Outcome.UNKNOWN:\n        return R22_OUTCOME_UNKNOWN\n", ""),
    _fold("FAILURE after evidence commits", "(event.epoch != 1 or record.suspected)", "event.epoch != 1", "case"),
    _fold("FAILURE of a replay commits", "(event.epoch != 1 or record.suspected)", "record.suspected"),
    _fold("FAILED commits", "    if event.outcome is Outcome.OK:\n        return R26_SETTLE", "    if True:\n        return R26_SETTLE"),
    _fold("a late OK of an escalated call is lost", "else R25_COMMIT_UNDO\n", "else R25_COMMIT_UNDO if record.status is Status.COMPENSATING else R24_DUPLICATE_UNDO\n", "row"),
    _fold("a settled clean-up settles again", "    if record.live_epoch_is_done:\n        return R24_DUPLICATE_UNDO\n", ""),
    _fold("suspicion is forgotten", "        record.suspected = True\n", "        pass\n", "case"),
    # ---- budgets
    _fold("replay without a budget", "        and record.live_epoch + 2 <= record.max_epochs\n", ""),
    _fold("no epoch left to compensate", "record.live_epoch + 2 <= record.max_epochs", "record.live_epoch + 1 <= record.max_epochs"),
    _fold("a cancelled call is replayed", "(cause is Cause.DEADLINE or cause is Cause.WATCHDOG)", "True"),
    _fold("replay while compensating", "        and record.status is Status.INFLIGHT\n", "", "row"),
    _fold("the policy is not asked", "        record.policy is Policy.REPLAY\n        and ", "        "),
    _fold("an operator has a budget too", "    if event.cause is Cause.OPERATOR and record.may_stand:", "    if False:"),
    _fold("anybody is an operator", "    if event.cause is Cause.OPERATOR and record.may_stand:", "    if record.may_stand:", "row"),
    _fold("timeouts know no budget", "    if record.live_epoch >= record.max_epochs:\n        return R15_ESCALATE\n", ""),
    _fold("failures know no budget", "    if record.live_epoch >= record.max_epochs:\n        return _escalate", "    if False:\n        return _escalate", "row"),
    _fold("escalation that forgets", "        record.status = Status.ESCALATED\n    return Verdict.ESCALATE", "        pass\n    return Verdict.ESCALATE", "row"),
    _fold("an orphan that does not escalate", "        record.status = Status.ESCALATED\n    return True, None", "        pass\n    return True, None", "row"),
    # ---- orphans
    _fold("forget an unsettled call", "    record.unsettled = True\n", ""),
    _fold("an orphan is not cleaned up", "        return True, _start_epoch(record, Kind.COMPENSATION, origin)\n", "        return True, None\n", "case"),
    _fold("an orphan of any budget", "    if record.live_epoch < record.max_epochs and not is_kept:\n        return True, _start_epoch", "    if True:\n        return True, _start_epoch", "trace"),
    _fold("any OK settles", "    if record.orphan_epoch is None or record.live_epoch > record.orphan_epoch:\n", "    if True:\n"),
    _fold("nothing settles", "    if record.orphan_epoch is None or record.live_epoch > record.orphan_epoch:\n        record.unsettled = False\n", "    pass\n", "trace"),
    _fold("an old OK settles a new orphan", "record.live_epoch > record.orphan_epoch:", "record.live_epoch >= record.orphan_epoch:"),
    _fold("a clean-up is never done", "    record.settled_epoch = record.live_epoch\n", "", "row"),
    _fold("an orphan is flagged each time", "    if orphan in record.remembered_orphans:\n        return False, None\n", "", "trace"),
    Mutant("an orphan is flagged by its outcome", _RECORDS, "(digest(event.execution_id), event.outcome)", "(digest(''), event.outcome)", "row"),
    _fold("the newest orphan is forgotten", "[-MAX_REMEMBERED_ORPHANS:]", "[:MAX_REMEMBERED_ORPHANS]", "row"),
    _fold("a committed effect is an orphan", "        return False, None  # the call succeeded, so its effect is wanted\n", "        pass\n"),
    _fold("REPORT cleans up", "    if record.orphans is not Orphans.COMPENSATE:\n", "    if False:\n", "trace"),
    _fold("COMPENSATE only reports", "    if record.orphans is not Orphans.COMPENSATE:\n", "    if True:\n"),
    # ---- reported effects
    _fold("a reported effect is not remembered", "            record.orphan_epoch = record.live_epoch\n            record.closed_at_ms = None\n        return", "            pass\n        return", "case"),
    _fold("a reported effect is forgotten with its call", "            record.orphan_epoch = record.live_epoch\n            record.closed_at_ms = None\n        return", "            record.orphan_epoch = record.live_epoch\n        return", "row"),
    _fold("an undo under way covers a late effect", "Status.COMMITTED else KEEPING_RULES_VERSION)", "Status.COMMITTED else 99)", "row"),
    _fold("what rules 1 dropped is dispatched", " and not has_dropped_arguments(record)", "", "row"),
    _fold("rules 1 know reported effects", "rules_version >= (2 if", "rules_version >= (1 if", "row"),
    _fold("rules 1 keep arguments", "record.closed if rules_version < 2 else ", "", "row"),
    Mutant("a reported effect never ends", _RECORDS, "(self.settled_epoch or self.committed_epoch) <= self.orphan_epoch", "True", "row"),
    Mutant("an old OK ends a new reported effect", _RECORDS, "self.committed_epoch) <= self.orphan_epoch", "self.committed_epoch) < self.orphan_epoch", "row"),
    _fold("an orphan of no record is not flagged", "seq, reason, is_orphaned", "seq, reason, False", "row"),
    _fold("UNKNOWN tells of no effect", "(event.outcome is Outcome.SUCCESS or event.outcome is Outcome.UNKNOWN)", "event.outcome is Outcome.SUCCESS"),
    _fold("evidence is not kept", "    _record_evidence(record, event, max_body_bytes)\n    if record.status", "    if record.status", "row"),
    _fold("evidence of any size", "event.payload is not None and len(event.payload) <= max_body_bytes", "event.payload is not None", "row"),
    # ---- keys
    _fold("one key for an orphan's clean-up", "        record.orphan_epoch is not None and record.orphan_epoch >= record.key_first_epoch\n", "        False\n"),
    _fold("the next key at every retry", "        record.orphan_epoch is not None and record.orphan_epoch >= record.key_first_epoch\n", "        True\n", "row"),
    _fold("> for >= in the key", "record.orphan_epoch >= record.key_first_epoch", "record.orphan_epoch > record.key_first_epoch"),
    _fold("the call's key changes with the epoch", " idempotency_key=record.effective_key,", " idempotency_key=f'{record.effective_key}:{record.live_epoch}',", "row"),
    _fold("the next key has a first OK already", "        record.first_ok_execution = None\n", ""),
    _fold("a double compensation is not named", "    return record.first_ok_execution != execution\n", "    return False\n", "trace"),
    _fold("every repeat is a double", "    return record.first_ok_execution != execution\n", "    return True\n"),
    # ---- the step
    _fold("the given record is changed", "    new_record = copy_record(record)\n", "    new_record = record\n", "partition"),
    _fold("arguments are dropped at once", "        and new_record.orphans is not Orphans.COMPENSATE\n        and _can_drop_arguments(new_record, rules_version)\n", ""),
    _fold("arguments are dropped at the commit", "        and new_record.orphans is not Orphans.COMPENSATE\n", "", "row"),
    _fold("a rejected event has no number", "    new_record.call_seq += 1\n", "", "trace"),
    Mutant("an unsettled call is closed", _RECORDS, " and not self.unsettled and ", " and ", "row"),
    Mutant("a settled clean-up is in flight", _RECORDS, " or self.live_epoch == self.settled_epoch", "", "row"),
    Mutant("a cancelled call is never closed", _RECORDS, "        if self.status is Status.CANCELLED:\n            return True\n", "", "partition"),
    Mutant("null and empty bodies are one", _RECORDS, 'b"\\0" if body is None else b"\\1" + body', 'body or b""', "row"),
    Mutant("parts of a call slide", _RECORDS, "lengths[0], tool_bytes, lengths[1], key_bytes", "tool_bytes, key_bytes", "row"),
)


def _engine(name: str, module: str, old: str, new: str, caught_by: str = "engine", *constants: str) -> Mutant:
    return Mutant(name, module, old, new, caught_by, constants)


PARTITION = (
    _engine("undo keeps the new calls", _PARTITION, "record is None:\n                self.calls.pop(call_id, None)\n", "record is None:\n                pass\n", "partition"),
    _engine("a call that is held elsewhere is not known", _PARTITION, "            return self._closed_store.get_record(call_id)\n", "            return None\n", "partition"),
    _engine("closed calls stay in memory", _PARTITION, "                del self.calls[call_id]\n        self._expiry_queue.clear()", "                pass\n        self._expiry_queue.clear()", "partition"),
    _engine("undo goes one step back", _PARTITION, "self._original_records.setdefault(after.call_id, before)", "self._original_records[after.call_id] = before", "partition"),
    _engine("undo keeps the seq", _PARTITION, "self.seq, self.stream_time_ms, self.parameters = self._committed_state", "_, self.stream_time_ms, self.parameters = self._committed_state", "partition"),
    _engine("undo keeps the stream time", _PARTITION, "self.seq, self.stream_time_ms, self.parameters = self._committed_state", "self.seq, _, self.parameters = self._committed_state", "partition"),
    _engine("undo turns the order of the closed", _PARTITION, "extendleft(reversed(self._removed_from_queue))", "extendleft(self._removed_from_queue)", "partition"),
    _engine("undo keeps what became closed", _PARTITION, "        for _ in range(self._appended_to_queue_count):\n            self._expiry_queue.pop()\n", "", "partition"),
    _engine("a forgotten call cannot come back", _PARTITION, "self._original_records.setdefault(call_id, self.calls.pop(call_id, None))", "self.calls.pop(call_id, None)", "partition"),
    _engine("forgotten a millisecond early", _PARTITION, "self._expiry_queue[0][0] < cutoff_ms", "self._expiry_queue[0][0] <= cutoff_ms", "partition"),
    _engine("a younger stamp is not looked at", _PARTITION, "record is not None and record.closed_at_ms == closed_at_ms", "record is not None", "partition"),
    _engine("stream time falls", _PARTITION, "max(self.stream_time_ms, newest_ms)", "newest_ms", "partition"),
    _engine("stream time passes the clock", _PARTITION, "self._max_timestamp_ms if now_ms is None else min(self._max_timestamp_ms, now_ms)", "self._max_timestamp_ms", "partition"),
    _engine("parameters at once", _PARTITION, "        expired = self._expire_records()\n        if parameters is not None:\n            self.parameters = parameters\n", "        if parameters is not None:\n            self.parameters = parameters\n        expired = self._expire_records()\n", "partition"),
    _engine("what was restored is never forgotten", _PARTITION, "for r in self.calls.values() if r.closed_at_ms is not None", "for r in ()", "partition"),
    _engine("a commit keeps the old parameters", _PARTITION, "        self._committed_state = _CommittedState(self.seq, self.stream_time_ms, self.parameters)\n        self._reset_transaction()\n\n    def abort", "        self._committed_state = _CommittedState(self.seq, self.stream_time_ms, self._committed_state.parameters)\n        self._reset_transaction()\n\n    def abort", "partition"),
    _engine("a step is not checked", _PARTITION, "                check_step(before, after, decision)\n", "", "stop"),
)

ENGINE = (
    _engine("topics merged in name order", _MERGE, '("tool-calls", "results", "compensations", "timeouts")', '("compensations", "results", "timeouts", "tool-calls")', "engine", "_TIE_ORDER", "_RANK"),
    _engine("topic by topic", _MERGE, "queue = _select_earliest(active_queues)", "queue = active_queues[0]"),
    _engine("the merge waits for nobody", _MERGE, "        if self.get_blocking_inputs():\n            return taken\n", "", "merge"),
    _engine("the merge goes on past an unknown head", _MERGE, "                if not queue.is_at_end:\n                    break\n", "", "merge"),
    _engine("put back the wrong way round", _MERGE, "queue.records[:0] = requeued", "queue.records[:0] = requeued[::-1]", "merge"),
    _engine("clear keeps what was fetched", _MERGE, 'offsets."""\n        self._queues = [_InputQueue(position) for position in positions]', 'offsets."""'),
    _engine("the position is the newest record's", _MERGE, "queue.position = offset + 1", "queue.position = offset", "merge"),
    _engine("one more is taken than was asked for", _MERGE, "len(taken) < limit", "len(taken) <= limit", "merge"),
    _engine("a schema that came is still waited for", _TASK, "        self.blocked_by = None\n        records", "        records", "task"),
    _engine("what waits for a schema is passed over", _TASK, "put_back(records)", "put_back(records[1:])", "task"),
    _engine("what was undone is told as committed", _TASK, "        self._begin_transaction()\n        self.merge", "        self.merge", "task"),
    _engine("a commit is told twice", _TASK, "        self._begin_transaction()\n        if self._new_checkpoint", "        if self._new_checkpoint", "task"),
    _engine("undo keeps the chain", _TASK, "        self._chain.roll_back()\n", ""),
    _engine("undo keeps the offsets", _TASK, "        self._next_offsets = list(self._committed_offsets)\n        self._held_body", "        self._held_body"),
    _engine("undo keeps the held decision", _TASK, "        self._held_body = None\n        self._new_checkpoint = None\n", "        self._new_checkpoint = None\n"),
    _engine("undo keeps the partition", _TASK, "        self._partition.abort()\n", ""),
    _engine("the table's records are not written", _TABLE_WRITING, "in table_changes.changed.items()]", "in ()]"),
    _engine("the forgotten stay in the table", _TABLE_WRITING, "in dict.fromkeys(table_changes.expired)]", "in ()]"),
    _engine("the table has no checkpoint", _TABLE_WRITING, "(CHECKPOINT_KEY, with_checksum(encode_checkpoint(checkpoint), checksum))", "(CHECKPOINT_KEY, None)"),
    _engine("what a short transaction changed never reaches the table", _TASK, "            self._table_buffer.add(self._changed_calls)\n", "            pass\n", "task"),
    _engine("the table gets what its own transaction changed only", _TASK, "self._table_buffer.with_changes(self._changed_calls)", "self._changed_calls", "task"),
    _engine("a checkpoint of the last offsets", _TASK, "topic_metadata.input_topic_ids, self._next_offsets)", "topic_metadata.input_topic_ids, self._committed_offsets)"),
    _engine("a checkpoint without offsets", _TASK, "topic_metadata.input_topic_ids, self._next_offsets)", "topic_metadata.input_topic_ids, [0] * 4)"),
    _engine("no checkpoint on the last decision", _TASK, "self._encoder.encode_trailer(now_ms, checkpoint)", "self._encoder.encode_trailer(now_ms, None)"),
    _engine("the next offset is the last one", _TASK, "        self._next_offsets[input_index] = record.offset + 1\n", "        self._next_offsets[input_index] = record.offset\n"),
    _engine("a commit does not keep the partition", _TASK, "            self._partition.commit()\n", ""),
    _engine("a commit does not move the offsets", _TASK, "            self._committed_offsets = list(self._next_offsets)\n", ""),
    _engine("any partition is the right one", _TASK, "is_in_partition(self.partition_id, record.key, self._topic_metadata.partition_count)", "True", "recovery"),
    _engine("decisions are held and never written", _TASK, "        self._write_held(trailer, sink)\n        self._held_key = key\n", "        self._held_key = key\n"),
    _engine("the chain stands still", _CHAIN, "        self.head = head\n        self.roll_back()\n", "        self.roll_back()\n"),
    _engine("the chain never forgets", _CHAIN, "        self._decisions = _BufferedHash(self.head.decisions)\n", ""),
    _engine("the chain leaves the key out", _CHAIN, '        self._inputs.add(b"" if key is None else key)\n', ""),
    _engine("the chain leaves the inputs out", _CHAIN, "self._inputs.digest()", "self.head.inputs"),
    _engine("a taken key stays in the table", _TABLE_TOPIC, "            store.remove(call_id)\n", ""),
    _engine("a table that stands behind is believed", _RECOVERY, "        if table_checkpoint == target and self._trust_table:\n", "        if table_checkpoint is not None and self._trust_table:\n"),
    _engine("the restored chain starts anew", _RECOVERY, "RunningChain(checkpoint.chain)", "RunningChain()"),
    _engine("the restored seq starts anew", _RECOVERY, "Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)", "Partition(parameters, 0, checkpoint.stream_time_ms)"),
    _engine("the restored stream time starts anew", _RECOVERY, "Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)", "Partition(parameters, checkpoint.seq, 0)", "recovery"),
    _engine("the restored records are left out", _RECOVERY, "        partition.load(table.open_records.values())\n", ""),
    _engine("records without a checkpoint stay", _RECOVERY, "self._roll_forward(state, stale, ", "self._roll_forward(state, {}, ", "recovery"),
    _engine("what the group's offsets name is not looked for", _RECOVERY, "        if self._group_seq is not None and self._group_seq > seq:\n", "        if False:\n", "recovery"),
    _engine("what no checkpoint seals is believed", _SEAL, "        if self.unsealed and seq <= self._last_seq:\n", "        if False:\n", "damage"),
    _engine("a run that falls back is believed", _SEAL, "        if self._first_seq <= head.seq:\n", "        if False:\n", "seal"),
    _engine("a run that continues another is believed", _SEAL, "        return is_complete or previous_chain == self._void_chain\n", "        return False\n", "seal"),
    _engine("a partition goes back to older rules", _RECOVERY, "max(logged_rules_version, self._parameters.rules_version)", "self._parameters.rules_version", "recovery"),
    _engine("rules that are not known are taken for known", _RECOVERY, "        if last.rules_version > RULES_VERSION:\n", "        if False:\n", "recovery"),
    _engine("truncated inputs are believed", _RECOVERY, "            if high_watermark < next_offset:\n", "            if False:\n", "damage"),
    _engine("inputs that are gone are believed", _RECOVERY, "            if earliest > next_offset and not self._accept_gaps:\n", "            if False:\n", "recovery"),
    _engine("another partition count is believed", _RECOVERY, "        if checkpoint.partition_count != topic_metadata.partition_count:\n", "        if False:\n", "recovery"),
    _engine("a topic made anew is believed", _RECOVERY, "            if expected_ids.get(topic) != topic_id:\n", "            if False:\n", "recovery"),
    _engine("lost decisions are a first start", _RECOVERY, "        if bounds.earliest == 0 and is_same_topic and (may_be_torn or not has_prior_state):\n", "        if True:\n", "recovery"),
    _engine("a table is completed from inputs that are gone", _RECOVERY, "        self._require_replay_inputs(state.next_offsets)\n", "", "recovery"),
    _engine("a refold compares no offsets", _REFOLD, "        if self._state.next_offsets != [position.next_offset for position in checkpoint.inputs]:\n", "        if False:\n", "recovery"),
    _engine("a refold compares no stream time", _REFOLD, "        if call_table.stream_time_ms != checkpoint.stream_time_ms:\n", "        if False:\n", "recovery"),
    _engine("a refold takes an input of another time", _REFOLD, " or fold_input.record.timestamp_ms != source.timestamp_ms:", ":", "recovery"),
    _engine("the watchdog has no grace by stream time", _WATCHDOG, "return watched_ms >= self._grace_ms and (watched_ms >= allowed_ms or is_past_deadline)", "return watched_ms >= allowed_ms or is_past_deadline", "watchdog"),
    _engine("the watchdog asks once", _WATCHDOG, "            if record.status is not Status.COMMITTED or record.live_epoch < record.max_epochs:\n", "            if False:\n", "watchdog"),
    _engine("the watchdog never rests", _WATCHDOG, "            if record.status is not Status.COMMITTED or record.live_epoch < record.max_epochs:\n", "            if True:\n", "watchdog"),
    _engine("a raised epoch has the time of the old one", _WATCHDOG, "if watched is not None and _is_same_epoch(watched.record, record):", "if watched is not None:", "watchdog"),
    _engine("another life has the time of the old one", _WATCHDOG, " and first.incarnation == second.incarnation", "", "watchdog"),
    _engine("nobody watches a clean-up", _WATCHDOG, " or record.cleanup_in_flight", "", "watchdog"),
    _engine("a refold compares nothing", _REFOLD, "            if getattr(replayed, name) != getattr(logged, name):\n", "            if False:\n", "damage"),
    _engine("a refold skips a gap", _REFOLD, "        if logged.seq != call_table.seq + 1:\n", "        if False:\n", "damage"),
    _engine("a refold compares no chain", _REFOLD, "        if head != checkpoint.chain:\n", "        if False:\n", "recovery"),
    _engine("a refold keeps no chain", _REFOLD, "        self._state.chain.commit(head)\n", ""),
    _engine("a refold touches nothing", _REFOLD, "        return {*table_changes.changed, *table_changes.expired}\n", "        return {*table_changes.changed}\n", "engine"),
)

_LEDGERS = "epochfence.protocol.ledgers"
_STORE = "epochfence.engine.closed_calls_on_disk"

LEDGER = tuple(Mutant(*one, "ledger") for one in (
    ("a closed ledger takes an entry", _LEDGERS, "    if ledger.closed:\n", "    if False:\n"),
    ("a count that is too low will do", _LEDGERS, "int(expected_count) != ledger.entry_count", "int(expected_count) > ledger.entry_count"),
    ("a count that is too high will do", _LEDGERS, "int(expected_count) != ledger.entry_count", "int(expected_count) < ledger.entry_count"),
    ("a repeated append is a new entry", _LEDGERS, "    if is_duplicate:\n", "    if False:\n"),
    ("an empty event_id is a repetition", _LEDGERS, "bool(event.event_id) and request_digest", "request_digest"),
    ("another body is a repetition", _LEDGERS, " + body_digest(event.arguments))", ")"),
    ("a look creates a ledger", _LEDGERS, " and old_record is not None and event.timeout_ms > 0", " and event.timeout_ms > 0"),
    ("every look prolongs a ledger", _LEDGERS, " and event.timeout_ms > 0:", ":"),
    ("a close loses the newest entry", _LEDGERS, "ledger.entry_count, closed=True, newest_seq=ledger.newest_seq)", "ledger.entry_count, True, 0)"),
    ("an entry points to itself", _LEDGERS, "else new_state, ledger.newest_seq, parameters)", "else new_state, seq, parameters)"),
    ("an entry of any size", _LEDGERS, "len(body) > parameters.max_body_bytes", "False"),
    ("a change shortens the keeping", _LEDGERS, "        record.closed_at_ms = old_record.closed_at_ms\n", ""),
    ("rules 2 know ledgers", _PARTITION, " and self.rules_version >= MIN_LEDGER_RULES_VERSION", ""),
    ("the last keep_ms of a transaction counts", _PARTITION, "max(keep_ms, self._keep_ms_by_ledger.get(after.call_id, 0))", "keep_ms"),
    ("a prolonged ledger is forgotten", _PARTITION, "            if record.closed_at_ms >= cutoff_ms:\n", "            if False:\n"),
    ("a prolonged ledger stays for ever", _PARTITION, "                heapq.heappush(self._ledger_expiry_heap, (record.closed_at_ms, key))\n", ""),
    ("an undone prolonging stays", _PARTITION, "                if key in self._keep_ms_by_ledger:", "                if False:"),
    ("an undone forgetting is never repeated", _PARTITION, "            heapq.heappush(self._ledger_expiry_heap, entry)\n", "            pass\n"),
    ("restored ledgers stay for ever", _PARTITION, "[entry for entry in expiry_entries if is_ledger_key(entry[1])]", "[]"),
    ("a long-kept ledger hides closed calls", _STORE, "self._scan_from_ms = min(self._scan_from_ms, record.closed_at_ms)", "pass"),
    ("a busy ledger fills the store", _STORE, "            if key in self._ledger_expiry_keys:\n", "            if False:\n"),
))

_MEMORY = "epochfence.engine.closed_calls_in_memory"

MEMORY = tuple(Mutant(name, _MEMORY, old, new, "memory") for name, old, new in (
    ("a hash stands for its call", " or self.read_call_id(slot) != call_id", ""),
    ("a call that is raised again stays closed", "            self.remove(change.call_id)\n", "            record is None and self.remove(change.call_id)\n"),
    ("a call waits for a later time", " and slots.closed_at_ms[slot] <= closed_at_ms:", ":"),
    ("an undo loses the calls that were due", "                self._expiring_now.append(slot)\n", ""),
    ("no slot is used again", "            self._slots.release(slot)\n", ""),
    ("a period begins late", "self._period_heap[0] * _PERIOD_MS", "(self._period_heap[0] + 1) * _PERIOD_MS"),
))

ALL = (*FOLD, *PARTITION, *ENGINE, *LEDGER, *MEMORY)
