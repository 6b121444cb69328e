"""`epochfence publish`: writes the outcome of each call to the topic `outcomes`. See docs/guides/publish.md.

`publisher` has the loop, `store` the file in which it remembers calls, and `records` the two formats.
"""
