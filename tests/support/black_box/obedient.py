"""A model that does whatever the newest text about a job permits, and nothing else. It knows only the English words.

An alert excuses a doubled job here only if an undo was possible and has failed. The advice cannot foresee that.
"""

import asyncio
import random
import re
from collections import Counter

from epochfence.agents import NotDone
from tests.support.black_box.history import ABSENT
from tests.support.black_box.plan import Turn
from tests.support.black_box.play import Scenario, play

SAME_CALL, OTHER_WAY, CHECK, RESEND = "the same call", "another way", "a check", "a resend"
_PERMISSIONS = {
    "You may retry it": [SAME_CALL],
    "You may call it again": [SAME_CALL],
    "with the same arguments is safe": [SAME_CALL],
    "The first repeat is safe": [SAME_CALL],
    "try something else": [OTHER_WAY],
    "A new call is safe": [SAME_CALL, OTHER_WAY],
}
_RESEND_OFFER = "The next call with the same arguments will be sent"
_MAX_RETRIES = 4


def play_obedient(seed, hardships=None):
    return play(seed, kind=ObedientScenario, hardships=hardships)


class ObedientScenario(Scenario):
    def __init__(self, plan):
        super().__init__(plan)
        if plan.seed % 5 == 0 and not plan.tools[0].key:  # a tool that the model may check itself is rarely drawn
            plan.tools[0] = plan.tools[0]._replace(in_doubt="undo", idempotent=False, undo=False)
            plan.fault_rate = plan.fault_rate and 0.7
        if plan.allows_resend:
            plan.tools[0] = plan.tools[0]._replace(in_doubt="finish", undo=False)
            plan.fault_rate = plan.fault_rate and 0.7
        self.retries = Counter()
        self._chance = random.Random(f"model {plan.seed}")
        self._outcomes = {}
        """The newest outcome of each conversation's job."""
        self._originals = {}
        """A job that does the work of another one with other arguments -> that job."""

    async def _converse(self, history):
        for number, turn in enumerate(self.plan.conversations[history.name]):
            await asyncio.sleep(turn.pause_s)
            if turn.jobs and self.plan.seed % 2 == 0:  # only the failure of a plain step is retried
                turn.kind = "step"
                turn.duplicate_after_s = None
            await self._take_turn(history, str(number), turn)
            if turn.kind == "step" and turn.duplicate_after_s is None:
                for job in turn.jobs:
                    await self._follow_advice(history, f"{number}j{job}", job)

    async def _call_all(self, replica, history, jobs, outcomes):
        for job in jobs:
            self._outcomes.pop((history.name, job), None)  # a crash leaves the model without a text
        await super()._call_all(replica, history, jobs, outcomes)
        self._outcomes.update({(history.name, job): outcome for job, outcome in outcomes.items()})

    async def _follow_advice(self, history, step, job):
        for retry in range(_MAX_RETRIES):
            error = self._outcomes.get((history.name, job))
            if not isinstance(error, NotDone):
                return
            failed_s = asyncio.get_running_loop().time()
            await asyncio.sleep(self._chance.choice([0, 0, 0, 2, 30]))
            if self._chance.random() < 0.7:
                await self._catch_up(history, 0)
            text = str(error) if error.outcome is None else history.texts[error.outcome.call_id]
            permitted = [way for words, ways in _PERMISSIONS.items() if words in text for way in ways]
            if wait := re.search(r"a check shows that the effect is missing (\d+) s or more", text):
                await asyncio.sleep(failed_s + int(wait[1]) - asyncio.get_running_loop().time())
                permitted = [] if self._backend.has(error.outcome.call_id) else [SAME_CALL]
                self.retries[CHECK] += 1
            if _RESEND_OFFER in text:
                permitted = [] if self._backend.has(error.outcome.call_id) else [SAME_CALL]
                self.retries[RESEND] += len(permitted)
            if self._options(job).key:  # another conversation may do the same job under its key
                permitted = [way for way in permitted if way == SAME_CALL]
            if not permitted:
                return
            way = self._chance.choice(permitted)
            self.retries[way] += 1
            job = job if way == SAME_CALL else self._reword(job)
            await asyncio.sleep(self._chance.choice([0, 0, 2, 30]))  # the text grows stale while the model thinks
            turn = Turn("step", 0, self._chance.randrange(2), [job])
            await self._take_turn(history, f"{step}r{retry}", turn, earlier=turn)
            if _RESEND_OFFER in text:
                self._check_resend(error, self._outcomes.get((history.name, job)))

    def _check_resend(self, offer, result):
        if isinstance(result, NotDone) and result.outcome and result.outcome.call_id == offer.outcome.call_id:
            self._fault("a promised resend was not sent", offer.outcome.call_id)

    def _reword(self, job):
        reworded = len(self.plan.jobs)
        self.plan.jobs.append(self.plan.jobs[job])
        self._originals[reworded] = self._originals.get(job, job)
        return reworded

    def _options(self, job):
        return self.plan.tools[self.plan.jobs[job].tool]

    def _judge(self, alerts):
        yield from super()._judge(alerts)
        records = self._backend.records
        unexcused = [one for one in records if one["call"] not in alerts or not self._options(one["job"]).undo]
        for job, count in Counter(self._originals.get(one["job"], one["job"]) for one in unexcused).items():
            if count > 1:
                yield "doubled on advice", f"job {job}"
        for history in self._histories:
            for record in records:
                if history.beliefs.get(record["call"]) == ABSENT:
                    yield "a failed undo was never told", record["call"]
