"""Runs unmodified writing tools of public toolkits under faults, and compares the backend with what the caller got.

`tools` has the tools, `backend` their server, and `rows` the faults and the verdicts. The toolkits have an environment
of their own, which `make toolkits` installs.
"""
