"""Retry advice that older releases put in tool results, used to recognize those results in stored histories."""

ADVICE_UNTIL_0_6 = (
    "Do not call it again for this request: tell the user what has happened, and let the user decide.",
    "You may call it again if the user still wants it.",
    "Do not call it again now: tell the user what has happened. You will be told how it ends.",
    "You will be told how it ends. Do not try it in another way: tell the user that it is under way.",
)
