"""The console: the audit's pages, live and read only. It needs the extra `console`. See docs/guides/operate.md."""
