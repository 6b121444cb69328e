"""Python values and their form in the log: arguments, answers, old states and errors."""
