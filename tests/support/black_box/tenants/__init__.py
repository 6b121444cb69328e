"""The scenario of `defaults`, for three customers of one agent on two replicas that crash.

Their keys, arguments, pages and conversation names collide, and each has a shop whose answers carry its name.

- Each customer's own judge must pass. One whose shop is healthy gets no failure and no alert from its neighbours.
- No text that a customer reads has another's name, and another's conversation or call is refused at every door.
- In the `theatre`, which all share, no undo removes another customer's seat, and a coupon is redeemed once.

In some seeds the log begins with a payment and a mail that were made before the agent had tenants.
"""
