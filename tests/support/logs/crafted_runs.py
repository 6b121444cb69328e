"""Append runs of decisions that no sound processor writes to a log with one partition."""

import os
from dataclasses import replace

from epochfence.wire.codec import NoLookup, OutputDecoder, encode_body, get_frame
from tests.support.logs import builders


class CraftedLog:
    """A real processor decides seq 1, and stops. `first` is its checkpoint."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        sandbox.apply().processor().start()
        sandbox.send(builders.timeout(1, call_id="call-1"))
        sandbox.wait_decided(1)
        sandbox.stop_all()
        self._model = OutputDecoder(NoLookup()).decode_decision(sandbox.read("decisions")[0][0].value)
        self.first = self._model.checkpoint

    def append(self, seqs, *, after):
        """Write a run that continues the checkpoint `after`, and return its own. Each decision ends `call-SEQ`."""
        chain = after.chain._replace(decisions=os.urandom(32))
        checkpoint = replace(after, seq=seqs[-1], continues=after.chain.decisions, chain=chain)
        run = [replace(self._model, call_id=f"call-{seq}", seq=seq, checkpoint=None) for seq in seqs]
        run[-1] = replace(run[-1], checkpoint=checkpoint)
        records = [(one.call_id.encode(), get_frame("decision") + encode_body("decision", one)) for one in run]
        self.sandbox.send_raw("decisions", records)
        return checkpoint
