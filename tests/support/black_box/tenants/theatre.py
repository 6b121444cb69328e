"""The data that all customers share: two seats, and one coupon."""

from epochfence import fenced_idempotent, fenced_overwrite, this_call
from tests.support.black_box.defaults.shop import RefusedError, Shop

FREE = -1
IS_SHARED = True


class Theatre(Shop):
    """A seat holds a visitor's number. A name would be a leak by design, in the next customer's `undo.before`."""

    def __init__(self, plan, note, fault):
        super().__init__(plan, note)
        self._fault = fault
        self.seats = [FREE, FREE]
        self.tenant_by_visitor = {}
        self.tenant_by_uuid = {}

    def _apply(self, effect):
        super()._apply(effect)
        if effect.tool == "take_seat":
            self.seats[effect.arguments["seat"]] = effect.arguments["visitor"]

    async def give_back(self, undo):
        await self._reach()
        seat = undo.args["seat"]
        sitting = self.seats[seat]
        self._note(f"the undo of visitor {undo.args['visitor']} replaces {sitting} by {undo.before} on seat {seat}")
        if sitting not in (FREE, undo.before) and self.tenant_by_visitor[sitting] != undo.tenant:
            self._fault("an undo has removed another tenant's effect", f"visitor {sitting}")
        self.seats[seat] = undo.before

    def list_redeemers(self):
        return [self.tenant_by_uuid[effect.uuid] for effect in self.effects if effect.tool == "redeem"]

    def declare_tools(self):
        async def read_seat(args):
            return self.seats[args["seat"]]

        options = {"no_effect": RefusedError, "shared": IS_SHARED}

        @fenced_overwrite(
            resource=lambda args: f"seat {args['seat']}", before=read_seat, undo=self.give_back, **options
        )
        async def take_seat(seat: int, visitor: int) -> dict:
            self.tenant_by_visitor[visitor] = this_call().tenant
            return await self.request("take_seat", seat=seat, visitor=visitor)

        @fenced_idempotent(key="code", **options)
        async def redeem(code: str) -> dict:
            tenant = self.tenant_by_uuid[this_call().uuid] = this_call().tenant
            result = await self.request("redeem", code=code)
            return result | {"for": tenant}

        return {"take_seat": take_seat, "redeem": redeem}
