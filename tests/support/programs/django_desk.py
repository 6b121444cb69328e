"""A Django site around the manual's `wsgi.py`. It serves each path on stdin, and prints the response."""

SETTINGS = """
import json, os

SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "desk.urls"
INSTALLED_APPS = ["desk"]
DATABASES = {"default": json.loads(os.environ["DESK_DATABASE"])}
"""
MODELS = """
from django.db import models

class Ticket(models.Model):
    call = models.TextField(primary_key=True)
    title = models.TextField()
"""
TOOLS = """
import os
from desk.models import Ticket
from epochfence.agents import fenced, this_call

def delete(undo):
    Ticket.objects.filter(call=undo.uuid).delete()

async def adelete(undo):
    await Ticket.objects.filter(call=undo.uuid).adelete()

def find(call):
    return Ticket.objects.filter(call=call.uuid).values_list("title", flat=True).first()

@fenced(undo=globals()[os.environ["DESK_UNDO"]], lookup=find, settle=0)
def open_ticket(title: str) -> str:
    Ticket.objects.create(call=this_call().uuid, title=title)
    if title.startswith("lost"):
        raise ConnectionResetError
    return title
"""
URLS = """
from desk.tools import open_ticket
from django.http import HttpResponse
from django.urls import path
from wsgi import fence

def view(request, title):
    with fence.transaction(title):
        answer = open_ticket(title)
        if title.startswith("failed"):
            raise LookupError
    return HttpResponse(answer)

urlpatterns = [path("<title>", view)]
"""
SERVER = """
import sys, httpx
from wsgi import application

client = httpx.Client(transport=httpx.WSGITransport(application), base_url="http://localhost")
for line in sys.stdin:
    print(client.get(line.strip()).status_code, flush=True)
"""
FILES = {
    "desk/__init__.py": "",
    "desk/settings.py": SETTINGS,
    "desk/models.py": MODELS,
    "desk/tools.py": TOOLS,
    "desk/urls.py": URLS,
    "server.py": SERVER,
}
