"""Verifies a log by replaying it, for `epochfence audit verify`. Start at `prove` in verifier.py.

- The *fold* is the pure function with which the processor decides each event. Replaying it must reproduce the log.
- A *checkpoint* ends each transaction. It holds the input offsets and a hash *chain* over all decisions and inputs.
- A `Finding` is one fault, such as an edited decision or a call that committed twice.
- A `Proof` is the report. It `holds` if there are no findings, and is `complete` if no data was missing for a check.

Example:

    from epochfence.audit import open_cluster, prove
    from epochfence.clients.blocking import Planner, connect

    with connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
        planner.run(lambda run: "booked", tool="book", call_id="order-8")

    proof = prove(open_cluster(), at_rest=False)  # the processor may still be running
    assert proof.holds, proof.findings
"""
