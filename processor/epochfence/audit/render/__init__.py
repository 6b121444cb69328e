"""Renders audit results as text, HTML pages and diagrams.

The `*sections` modules turn a result into layout-independent rows, which the CLI prints and `pages` renders with Jinja.
For example, `timeline.page(timeline)` returns a call's history as a self-contained HTML page.
"""
