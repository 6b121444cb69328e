"""Client-side conventions for encoding extra meaning in events. The processor ignores them.

They use four carriers: event ids (see `reason_codes`), call ids and labels (`relations`), payloads (`no_effect`) and
JSON entries in ledgers (`ledgers`). For example, an operator who has cancelled a booking manually sends an ordinary
Compensation OK whose event id starts with `undone by hand/`.

All of these are stored formats. Never change a released value, even one that reads like an English message.
"""
