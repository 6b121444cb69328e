"""Scenarios whose backend has *bystanders*: older records, reused ids, and an *outsider* who writes without the fence.

`plan` draws tools and steps, and leaves out the cases in `limits`. `play` runs the steps on two replicas with their
`tools`, whose `undos` come from the manual. Requests cross a faulty `network` to the `store`. `judge` compares the
store's journal with the `history` of what callers were told. For a *calm* plan, which has no fault and takes one step
at a time, it also compares the store with that of an `unfenced` run.
"""
