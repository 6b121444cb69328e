"""Send a mail through an SMTP relay. Needs SMTP_RELAY, as HOST:PORT."""

import os
import smtplib
from contextlib import closing
from email.message import EmailMessage

from epochfence.agents import Fence, fenced_irreversible, is_refusal, this_call

DOMAIN = "example.com"


@fenced_irreversible(key="order", no_effect=is_refusal, timeout=30)
def send_ticket(order: int, to: str) -> str:
    message = EmailMessage()
    message["Message-ID"] = f"<{this_call().uuid}@{DOMAIN}>"
    message["From"] = f"tickets@{DOMAIN}"
    message["To"] = to
    message["Subject"] = f"Your ticket for order {order}"
    message.set_content("Have a good trip.")
    with closing(smtplib.SMTP(os.environ["SMTP_RELAY"], local_hostname=DOMAIN, timeout=60)) as relay:
        relay.send_message(message, to_addrs=[to])
    return f"the ticket for order {order} is sent"


if __name__ == "__main__":
    with Fence.start([send_ticket], name="shop", tenant=None):
        print(send_ticket(7, f"guest@{DOMAIN}"))
