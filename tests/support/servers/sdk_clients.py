"""Real SDKs with their default retries. Each function takes a loopback URL, and returns a function that writes once."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

TOKEN = "made-up-7731-zq81"


def twilio(url):
    from twilio.rest import Client

    client = Client("ACdummy", TOKEN)
    client.api.base_url = url
    return lambda text="": client.messages.create(to="2", from_="1", body=text)


def google(url):
    import httplib2
    from googleapiclient.discovery import build

    http = httplib2.Http(proxy_info=None)
    options = {"api_endpoint": url}
    gmail = build("gmail", "v1", http=http, developerKey=TOKEN, static_discovery=True, client_options=options)
    messages = gmail.users().messages()
    return lambda text="": messages.send(userId="me", body={"raw": text}).execute()


def github(url, **options):
    from github import Auth, Github

    unpaced = {"seconds_between_requests": 0, "seconds_between_writes": 0}
    client = Github(auth=Auth.Token(TOKEN), base_url=url, lazy=True, **unpaced, **options)
    return lambda text="": client.get_repo("shop/orders").create_issue(text)


def kubernetes(url):
    from kubernetes import client

    api = client.CoreV1Api(client.ApiClient(client.Configuration(host=url, api_key={"BearerToken": TOKEN})))
    return lambda text="": api.create_namespaced_config_map("shop", {"data": {"text": text}})


def slack(url, **options):
    from slack_sdk import WebClient

    client = WebClient(TOKEN, base_url=url, **options)
    client.proxy = None
    return lambda text="hello": client.chat_postMessage(channel="orders", text=text)


def rejection(status, message="the date is in the past", **more):
    """A body that each of these SDKs can read."""
    error = {"message": message, "code": "too_late", "type": "invalid_request_error"}
    return {"code": 21211, "status": status, "message": message, "error": error, "__type": "TooLate", **more}


@contextmanager
def grpc_service(handle):
    """Yields a function that calls the server, and its address. `handle` returns a code's name and a text."""
    import grpc

    def write(request, context):
        code, text = handle(request.decode())
        if code != "OK":
            context.abort(grpc.StatusCode[code], text)
        return json.dumps(text).encode()

    methods = grpc.method_handlers_generic_handler("shop", {"Write": grpc.unary_unary_rpc_method_handler(write)})
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [methods])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
                yield lambda text="": channel.unary_unary("/shop/Write")(text.encode()), address
        finally:
            server.stop(None).wait()
