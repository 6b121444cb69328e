"""Errors of httpx for tests in virtual time. tests/clients/system/test_sdk_errors.py gets them from real servers."""

import httpx


def raise_status(status, body="", retry_after=None):
    headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
    request = httpx.Request("POST", "http://127.0.0.1/orders?api_key=made-up-key")
    httpx.Response(status, headers=headers, text=body, request=request).raise_for_status()
