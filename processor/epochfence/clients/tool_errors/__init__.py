"""What an exception of a tool says about its effect. No SDK is imported here.

| file | its job |
|---|---|
| `table.py` | the kind of each known class and status code, with its source |
| `responses.py` | finds the backend's response in the exception of any SDK |
| `authorship.py` | tells the author's classes and `raise` statements from a library's |
| `own_status.py` | tells a hand-written client's status from an application's own |
| `classification.py` | the one function that classifies an exception, and `is_refusal` |
| `declaration.py` | the option `no_effect` |
| `messages.py` | the text of an error for the log and for a model |
"""
