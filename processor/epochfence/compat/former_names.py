"""The names that old import paths still offer, although their module has since renamed them.

A module may rename an internal function freely. But if an alias in
`import_paths.MOVED` leads to that module, programs that use the alias keep getting the function under its old name.
"""

from types import ModuleType

FORMER_NAMES = {
    "agents.decorator": "tool_of=find_fenced_tool",
    "agents.fenced_call": "running_loop=find_running_loop",
    "agents.history.call_descriptions": "listed=to_listed_call recalled=format_recalled_call with_mark=find_by_tag",
    "agents.history.missed_calls": "News=PendingUpdate Path=CallPath knows_all=assume_known",
    "agents.history.model_messages": """Given=NotDoneOutcome answer_lost=build_result_lost_error
        end_of_call=describe_completion given_up=build_aborted_error made_again=describe_retried_call
        no_effect=build_no_effect_error read=parse_json_object""",
    "agents.identity.changed_tools": "Comparison=CallMatcher Likeness=CallMatch likeness_of=match_call",
    "agents.identity.key_text": "SECRET=SECRET_PREFIX key_text=format_key",
    "agents.scope.call_sites": """CURRENT=CURRENT_SCOPE Step=CallNumbering around_new_block=get_parent_scope
        at=enter_scope current=get_current_scope found_for=enter_fallback_scope in_step=enter_step
        of_model_call=create_model_call_scope of_tool=create_tool_scope of_transaction=create_transaction_scope
        short=short_hash tools_around=list_enclosing_call_ids CallSite=CallScope SITE_FINDERS=SCOPE_FINDERS
        RunningModelCall=ModelToolCallState""",
    "agents.tool_options": "NOT_SAID=UNSET OfArguments=ArgumentsCallback tool_of=find_fenced_tool",
    "agents.values.arguments": """Given=CallArguments Values=CallbackArguments
        comparable=fingerprint_arguments json_of=to_json_value target_of=fingerprint_target""",
    "agents.values.serialization": """Form=ValueCodec annotation_of=resolve_annotation
        json_form=decode_bytes lacks_parts=has_omitted_fields parts_of=get_field_values secrets_in=iter_secrets""",
    "audit.archive": """Ends=SeqRange known_ends=fetch_expected_seqs all_partitions=default_extents
        believed=require_decision read_sealed=read_checkpointed_records""",
    "audit.missing_data": """LastGap=GapDetector absent_partitions=format_missing_partitions
        lacking=describe_missing_data""",
    "audit.live_sources": "ClusterArchive=ClusterSource",
    "audit.verification.call_rules": "CallRules=CallInvariantChecker Report=FindingCallback",
    "audit.escalated_calls": """NewDecisions=DecisionTailer tools_without_undo=find_tools_without_undo
        unfinished_calls=read_unfinished_calls""",
    "audit.export_files": "Written=FileStats record_schema=build_record_schema",
    "audit.export_manifest": """NAME=MANIFEST_FILE_NAME can_be_noted=is_valid_checkpoint
        file_path=get_file_path head_of=to_manifest_head standing_of=to_manifest_checkpoint""",
    "audit.export_source": "DirectoryArchive=ExportSource",
    "audit.segmented_archive": """ArchiveFolder=SegmentedArchive WITHOUT_BODIES=WITHOUT_BODIES_SUFFIX
        outdated_segments_in=list_superseded_segments segment_name=format_segment_name
        segment_number=parse_segment_number segments_in=list_segments""",
    "audit.log_with_archive": "Own=LiveHistoryT",
    "audit.export_reading": "with_its_archive=attach_archive",
    "audit.outcome_counts": "Overview=CallIndex Wanted=OutcomeFilter",
    "audit.render.messages": """html=escape_html mermaid=escape_mermaid
        plain=printable shortened=truncate SENTENCES=DECISION_TEMPLATES released=format_dispatch
        sentence=explain_decision advice=suggest_commands alarm=format_alert only_flagged=format_manual_undo_advice
        standing_effects=format_outstanding_effects was_not_final=format_non_final_undo_warning""",
    "audit.render.mermaid": """lanes=list_participants mermaid_diagram=render_mermaid
        receiver=get_dispatch_receiver""",
    "audit.render.report": """file_name=to_timeline_file_name Links=TimelineLinks
        SHOWN=MAX_CALLS_PER_LIST report_page=render_report_page""",
    "audit.render.report_sections": "range_words=describe_report_range",
    "audit.report": "Counts=DecisionCounts WIDTHS_MS=BUCKET_WIDTHS_MS",
    "audit.time_ranges": """bounds_in=fetch_offset_bounds offset_at=fetch_offset_for_time
        when=format_timestamp TIME_FORMS=TIME_FORMATS_HELP duration_words=format_duration""",
    "audit.unreplayable_calls": "Unverifiable=UnreplayableCalls",
    "audit.verification.inputs": "Answers=InputChecker Repairs=RepairChecker",
    "audit.verification.final_checks": """End=ReplayEnd compare_end=check_export_head
        end_of_table=check_table_position tell_unverified=record_unverified""",
    "audit.verification.verifier": """begin_proof=create_proof prove_in=verify_in_parallel
        prove_into=verify_partitions""",
    "audit.verification.checkpoints": "Checkpoints=CheckpointChecker",
    "audit.verification.partition": "Counting=DecisionCounter Progress=ProgressCallback",
    "audit.verification.findings": """difference=describe_difference first_difference=find_first_difference
        shown=format_field_value Notes=PartitionFindings COUNTED=COUNTER_NAMES NEED_INPUTS=CHECKS_NEEDING_INPUTS
        OF_SENDERS=CLIENT_FAULTS""",
    "audit.verification.on_disk": "FoldedCalls=ReplayedCalls new_dict=create_mapping",
    "audit.verification.table": "Report=MismatchCallback has_lost_its_end=is_table_truncated",
    "audit.verification.undo_order": """UndoCalls=UndoCallCollector early_undos=find_premature_undos
        second_undos=find_duplicate_undos""",
    "audit.what_if": "LIMIT=CAVEAT",
    "clients.call_state": "CallHistory=CallSubscription",
    "engine.closed_calls_in_memory": "MemoryTable=MemoryCallStore",
    "stories.states": "state_named=parse_state taken_back=state_after_rollback",
    "calls.lifecycle": "Ended=CallResult Outcome=RunOutcome",
    "calls.open_calls": "as_target=hash_target target_of=compute_target",
    "calls.recovery": "CLOSING_MS=SHUTDOWN_GRACE_MS",
    "calls.rollback": "Success=SuccessfulCall",
    "calls.rollback.operator_rollback": "Line=UndoStatusLine NEEDS_A_PERSON=ESCALATED",
    "calls.rollback.ranges": "first_entries=find_first_requests of_conversation=to_listed_call",
    "calls.rollback.reports": "Obstacle=Blocker WhyNotUndone=NotUndoneReason report_of=build_report",
    "calls.rollback.rollbacks": "rollback_id=new_rollback_id Begun=StoredRollback",
    "calls.run_state": """HEARTBEATS_APART_MS=HEARTBEAT_INTERVAL_MS Phase=ExecutionPhase RunPhase=ExecutionPhase
        Run=ToolExecution RunEvent=ExecutionEvent""",
    "calls.lookup_polling": "effect_of=build_lookup_argument",
    "calls.sweeper": "OVERDUE_AFTER_MS=OVERDUE_GRACE_MS",
    "cli._log_options": """log_options=format_current_options
        log_options_for_any_folder=format_portable_options open_archive=open_log open_cluster=open_live_log
        time_range=parse_time_range""",
    "cli._print_summaries": """fact_lines=render_fields print_stories=print_summaries
        step_lines=render_suggested_commands""",
    "clients.bodies": "must_be_functions=validate_tool_functions",
    "clients.connections.file": "encoded=encode_record",
    "clients.connections.interface": """Home=OwnerLoop home_of=get_owner_loop
        require_right_to_write=require_write_access""",
    "clients.dispatch_loop": "SAVE_EVERY_S=SAVE_INTERVAL_S",
    "clients.function_runner": """FunctionEnd=CapturedResult OfLoop=LoopBoundFunction
        end_of=run_and_capture records_messages=should_record_messages warn_of_outcome=warn_unknown_outcome
        with_message=append_error_detail""",
    "clients.journal.batch_writer": "Grouped=BatchWriter",
    "clients.open_dispatches": "HELD_MAX_BYTES=MAX_CACHED_BYTES",
    "clients.planner_call": """next_until=wait_for_decision result_of=build_result_event
        timeout_of=build_timeout_event CallRun=CallDriver may_have_unused_right=may_have_unused_start_right
        next_now=poll_decision take_unused_right=claim_unused_start_right""",
    "clients.reading.call_watches": "Watches=WatchRegistry",
    "clients.reading.epoch_table": """CallInTable=LocatedCall Standing=StatusKey
        standing_of=to_status_key""",
    "clients.reading.group_reader": "PositionsOf=OffsetLoader SharedReading=KafkaGroupReader",
    "clients.reading.listing": "decision_of=decode_committed",
    "clients.round_trip": """answers=is_decision_for ask=submit_event end_tasks=cancel_and_wait
        question=build_state_query""",
    "clients.sender": "LineSending=JsonLinesSender",
    "clients.tracing": "labels=get_span_labels note=annotate_span",
    "agents.legacy.whole_runs": "Execution=FrameworkExecution WholeRuns=LegacyRunMixin",
    "compat.import_paths": "keep_earlier_names=install_legacy_import_hooks",
    "audit.console.dashboard": "Counts=DashboardCounts",
    "demo.naive": "Scene=ScenarioContext now_ms=wall_clock_ms",
    "engine.closed_calls_on_disk": """is_late=has_lingering_effect keep=write_to_store
        ClosedStore=TransactionalCallStore""",
    "engine.kafka.consumer_errors": "fetch_fault=classify_fetch_error place_of_bug=describe_bug",
    "engine.kafka.transaction_size": """FIRST_BYTES=INITIAL_BYTES Pace=TransactionPacer
        THROTTLED_FOR_S=THROTTLE_EXPIRY_S""",
    "engine.process.acl_wait": """LOOK_EVERY_S=ACL_POLL_INTERVAL_S
        rights_missing_for_work=find_missing_processor_acls work=run_worker""",
    "engine.process.assignment": "table_transactions=split_table_rewrite",
    "engine.process.preflight": "refuse_unfit_topics=run_preflight",
    "engine.process.status_server": """Exposition=MetricsRenderer address=parse_worker_address
        served=serve_worker_status""",
    "engine.process.temporary_processor": "Processor=TemporaryProcessor topics=temporary_topics",
    "engine.process.worker": "Halts=HaltedPartitions",
    "engine.startup_recovery": "Recovered=RecoveryResult",
    "engine.table_catch_up": "Refold=TableReplayer",
    "errors": "must_be=require_type must_be_function=require_callable",
    "log.committed_decision": "decision_of=decode_committed",
    "log.file.processor_lock": "LOCK_ENDING=LOCK_SUFFIX",
    "log.file.sqlite_fork_lock": "sqlite_use=sqlite_fork_guard",
    "log.file.sqlite_side_files": """abandoned=abandoned_databases
        has_unsaved_user=is_deleted_wal_in_use inode_of=get_inode""",
    "log.interface": "further_back=iter_search_starts",
    "log.kafka.acls_by_role": """Right=Acl in_words=format_missing_acls may=is_authorized
        missing_rights=find_missing_acls refuse_without=raise_for_missing_acls rights_of=get_required_acls""",
    "log.kafka.admin_requests": """ANSWER_TIMEOUT_S=RESPONSE_TIMEOUT_S
        as_person_reads=translate_kafka_error ask=call_kafka look_up=fetch_offset_info no_answer=no_response_error
        wait=wait_for_response Returned=T compression_advice=get_compression_hint lost_topic=lost_topic_error
        missing_right=missing_acl_error to_describe=format_describe_acl topic_is_there=mark_topic_present""",
    "log.kafka.archive_location": "note_key=archive_location_key noted_folder=fetch_archive_directory",
    "log.kafka.async_reader": "CommittedReading=AsyncCommittedReader Fetched=FetchedBatch",
    "log.kafka.broker_requirements": """VERIFICATION=VERIFICATION_SETTING
        broker_faults=find_broker_faults broker_settings=fetch_broker_settings""",
    "log.kafka.errors": """BETWEEN_COORDINATORS=COORDINATOR_CHANGE_CODES
        BETWEEN_LEADERS=LEADER_CHANGE_CODES GONE=MISSING_OFFSET_CODES NOT_ALLOWED=UNAUTHORIZED_CODES
        NO_ANSWER=NO_RESPONSE_CODES NO_TOPIC=UNKNOWN_TOPIC_CODES PASSING=TRANSIENT_CODES""",
    "log.kafka.input_topics": "Outgoing=OutgoingRecord",
    "log.kafka.oauth_tokens": "token_provider=get_token_cache",
    "log.kafka.options": """sharing_reader_config=group_reader_config
        waiting_sender_config=low_latency_sender_config""",
    "log.kafka.reader": "raise_unless_passing=raise_unless_transient",
    "log.kafka.schema_writing": "missing_schemas=find_missing_schemas own_schemas=get_bundled_schemas",
    "log.kafka.topic_metadata": "topic_facts=fetch_topic_metadata",
    "log.kafka.topic_requirements": """TUNING=TUNING_SETTINGS TopicNeeds=TopicRequirements
        stops_processor=blocks_startup""",
    "log.running_hash": "START=INITIAL_CHAIN",
    "log.topics": "BySize=ByClusterSize",
    "mcp_proxy.authoring.check": """completions=format_table_additions draft=format_new_tables
        examine=assess_tools greeted=open_session require_its_server=require_same_server described=fetch_tools""",
    "mcp_proxy.authoring.config_mistakes": """dropped_options=find_dropped_options
        in_itself=find_static_mistakes risks=find_risks with_the_server=find_server_mismatches""",
    "mcp_proxy.authoring.drafts": """Table=ToolTable comment_lines=format_guess_comment
        deadline_lines=format_timeout_lines first_lines=format_new_config header=format_header
        is_untouched=has_generated_comment key_lines=format_toml_lines with_lines=insert_into_table""",
    "mcp_proxy.authoring.observed": "NOTHING_SEEN=NO_OBSERVATIONS seen_in=load_observations",
    "mcp_proxy.authoring.probe": "Held=DelayingServer Probe=McpProbe",
    "mcp_proxy.authoring.server_state": """answer_to=call_tool difference=describe_difference
        is_named_in=is_listed_in pattern_for=build_message_pattern place_of_value=find_extraction_template
        readings_for=build_state_reads steady=read_stable_state words_in=get_response_text""",
    "mcp_proxy.authoring.undo_guessing": """undo_of=guess_undo words_of=split_singular_words
        BODIES=CONTENT_PARAMETERS NAMES=IDENTIFIER_PARAMETERS""",
    "mcp_proxy.authoring.undo_trial": "Trial=UndoTrial not_restored=format_not_restored",
    "mcp_proxy.config": "Arguments=ArgumentsTemplate config_of=parse_config",
    "mcp_proxy.daemon": "IDLE_S=IDLE_TIMEOUT_S",
    "mcp_proxy.fence.accounts": "account_of=identify_account",
    "mcp_proxy.fence.bodies": """Bodies=BodyStore REMEMBER_S=UNREFERENCED_RETENTION_S
        as_canonical=try_encode_canonical""",
    "mcp_proxy.fence.runtime_mapping": """target_of=compute_conflict_key undo_target=compute_undo_digest
        PausingTool=ExtendableTimeoutTool""",
    "mcp_proxy.fence.task_recovery": """EarlierTask=RecoveredTask earlier_task=recover_task
        enter_task=record_task""",
    "mcp_proxy.fence.model_messages": """EXCERPT_CHARACTERS=MAX_EXCERPT_CHARS
        not_recorded=format_undecided nothing_done=format_not_started perhaps_by_another=format_not_started_with_key
        refusal=encode_error_response result_line=encode_result_response error_result=build_error_result
        forgotten=format_expired perhaps_another_account=format_ambiguous_account""",
    "mcp_proxy.fence.outstanding_calls": """Owed=OutstandingCall ReleasedNotes=LegacyCallJournal
        owed_in=read_outstanding_calls""",
    "mcp_proxy.fence.not_found_patterns": "with_another_name=randomize_identifier",
    "mcp_proxy.fence.undo_plan": """Values=CallValues failure_of_undo=get_undo_error
        may_be_a_notice=may_restore_not_found_text old_state=fetch_old_state read_values=parse_before_response
        reading_after_undo=build_verification_request says_nothing_is_there=looks_like_not_found undo_for=select_undo
        undo_request=build_undo_request values_before=fetch_pre_call_values values_of_request=build_request_values""",
    "mcp_proxy.fence.undo_tool_calls": """Undoer=McpUndoer failure_of_undo=get_undo_error
        Sent=LocalRequestState""",
    "mcp_proxy.json_paths": """fill=fill_template json_in=parse_result_json paths_in=iter_paths
        step=join_path steps_of=parse_path text_of=get_result_text uses=uses_root parts_of=iter_nodes""",
    "mcp_proxy.pipe": "END=END_MARKER attach=run_pipe",
    "mcp_proxy.state_directory": "all_places=iter_daemon_files place_of=get_daemon_files",
    "mcp_proxy.status": "OpenCall=OpenCallStatus statuses=fetch_statuses",
    "mcp_proxy.transport.listen": """HttpClients=ListenerApp PATH=MCP_PATH
        open_link=open_daemon_connection""",
    "mcp_proxy.transport.listen_connection": """Challenge=ChallengeRewriter Connect=DaemonConnector
        Link=DaemonConnection User=HttpUser event_of=encode_sse_event open_link=open_daemon_connection
        refusal=error_response servers_refusal=to_upstream_http_error""",
    "mcp_proxy.transport.listen_sessionless": """IDLE_S=IDLE_TIMEOUT_S LINKS=MAX_CONNECTIONS
        PING_S=PING_INTERVAL_S""",
    "mcp_proxy.transport.listen_sessions": """IDLE_S=IDLE_TIMEOUT_S LEFT_S=DISCONNECTED_TIMEOUT_S
        SESSIONS=MAX_SESSIONS Sessions=HttpSessionManager""",
    "mcp_proxy.transport.listen_users": "TRUSTED_S=TOKEN_CACHE_TTL_S Users=UpstreamAuthenticator",
    "mcp_proxy.transport.login": "server_named=resolve_login_target",
    "mcp_proxy.transport.oauth_refresh": "REDIRECT_URI=DEFAULT_REDIRECT_URI auth_of=create_user_auth",
    "mcp_proxy.transport.servers": """Greeting=Handshake RealServer=UpstreamServer server_of=create_server
        environment_for=resolve_environment headers_for=resolve_headers secret_for=resolve_client_secret
        with_user=attach_signed_in_user""",
    "mcp_proxy.transport.session": """Message=RpcMessage PERSON_S=USER_INPUT_TIMEOUT_S
        message_in=rpc.parse_message protocol_error=rpc.build_rpc_error FollowedTask=task_registry.TrackedTask
        OURSELVES=rpc.PROXY_CLIENT_INFO OWN_ID=rpc.PROXY_ID_PREFIX ServerAnswer=ServerResponse
        with_state=task_registry.with_task_state""",
    "mcp_proxy.transport.tasks": """RUNNING=RUNNING_STATUSES call_to_the_end=call_tool_and_wait
        is_handle=is_task_handle""",
    "mcp_proxy.transport.token_owners": """Login=StoredLogin NEW_TOKEN=TOKEN_UPDATE_METHOD
        Passed=ForwardedToken claims_of=parse_jwt_claims digest=short_digest
        has_own_authorization=has_authorization_header login_of=get_stored_login user_in=derive_user_name
        without_digest=strip_digest""",
    "mcp_proxy.transport.tool_hints": "tool_of=parse_tool",
    "mcp_proxy.transport.url_exchange": """EXCHANGE=CURRENT_EXCHANGE Exchange=HttpExchange
        OLD_TRANSPORT=LEGACY_TRANSPORT_MESSAGE Token=TokenSource certificates=get_ssl_context
        fault_in=classify_sdk_error speaks_old_transport=detect_legacy_transport""",
    "mcp_proxy.transport.url_server": "url_server_of=create_url_server",
    "operations.consumer_group_lag": """Offsets=InputOffsets describe_group=fetch_group_description
        examine_deleted=check_deleted_inputs examine_lag=check_lag examine_members=check_members
        offsets_of=fetch_input_offsets slot_of=get_member_name InputPlace=InputPartition""",
    "operations.diagnostics.cluster_health": """call_places=list_call_partitions
        examine_cluster=check_cluster input_places=list_input_partitions refuse_missing_rights=require_acls""",
    "operations.diagnostics.cluster_requirements": """examine_needs=check_requirements
        examine_quotas=check_quotas examine_requests=check_api_versions""",
    "operations.diagnostics.findings": "Examination=DoctorReport",
    "operations.diagnostics.open_transactions": """TransactionWitness=TransactionInspector
        examine_held_back=check_stable_offsets examine_transactions=check_transactions
        open_transactions=fetch_open_transactions security_of=translate_security_config""",
    "operations.diagnostics.waiting_calls": """WAITING_S=UNDO_OVERDUE_S
        examine_waiting_calls=check_waiting_calls""",
    "operations.repair": "Repairer=ClusterRepairer SLOT=REPAIR_SLOT",
    "operations.watch": "Alarms=AlertDispatcher",
    "operations.watch_receivers": """Command=CommandReceiver RECEIVER_S=RECEIVER_TIMEOUT_S
        Webhook=WebhookReceiver alarm_json=encode_alert_json alarm_text=format_alert_text alarm_type=get_alert_type""",
    "protocol.conventions.relations": """ORDER=ORDER_LABEL OWN_LABELS=RESERVED_LABELS
        block_of=get_group_kind conversation_of=get_conversation order_of=parse_undo_order outer_of=get_parent_id
        undo_id=to_undo_id undone_by=get_undo_target""",
    "protocol.conventions.reason_codes": """DETAIL_CHARACTERS=MAX_DETAIL_CHARS Remark=EventReason
        bounded=sanitize_detail event_id=build_event_id remark_of=parse_event_reason""",
    "replay.sealed_runs": "logged_decision=decode_logged_decision",
    "replay.input_matching": """Answered=InputMatch Inputs=InputCursors unknown_schema=describe_unknown_schema
        FoldInput=ReplayInput""",
    "simulation.exploration_report": """ALWAYS=SAFETY_PROPERTIES NEED_HOSTILE=HOSTILE_ONLY_ROWS
        WITH_HOSTILE=UNCONDITIONAL_PROPERTY_COUNT diagram=render_diagram is_good=has_passed report=format_report
        trace_lines=to_trace_lines""",
    "simulation.explorer_events": """ANOTHER=CONFLICTING_PAYLOAD HELD=SUCCESS_PAYLOAD
        answer_event=build_reply_event honest=iter_valid_events hostile=iter_hostile_events
        tool_call=build_tool_call""",
    "simulation.explorer_fold": "Folding=InterningFold decide=decide_and_commit",
    "simulation.last_writer": "is_broken=has_ghost_write last_writer=run_last_writer",
    "simulation.policies": """CallDraw=CallSample LONGEST_MS=MAX_DURATION_MS Shape=WorkloadProfile
        workload=generate_workload""",
    "system.gc_tuning": "spare_the_collector=reduce_gc_frequency",
    "system.thread_pool": """Parameters=Params closed_at_the_end=close_at_exit
        keep_spare_threads=start_spare_threads""",
    "system.threads": "Parameters=Params Threads=ThreadRunner in_thread=run_in_thread",
    "testing.brokers": """FACE_VARIABLE=CLUSTER_KIND_VARIABLE REQUIRE_VARIABLE=NO_SKIPS_VARIABLE
        cannot=skip_or_fail container=run_container_broker given=use_existing_cluster local=run_local_broker
        provide=provide_test_cluster""",
    "text.input": """NUL_CAUSE=NUL_ERROR_MESSAGE at_home=expand_home chunks_of=iter_chunks
        decoded=decode_text lines_of=iter_lines""",
    "text.secret_masking": "without_credentials=mask_credentials",
    "wire.data_files": """earlier_schema_names=legacy_schema_names schema_in=versioned_schema_name
        schema_text=read_schema_text topic_texts=read_topic_definitions""",
    "wire.fingerprint": "is_under_its_key=matches_schema_key",
}
"""Current module -> its `old=current` pairs."""


def get_former_names(module: ModuleType) -> dict[str, str]:
    """Return the module's current names by their old ones."""
    pairs = FORMER_NAMES.get(module.__name__.removeprefix("epochfence."), "").split()
    return dict(pair.split("=") for pair in pairs)
