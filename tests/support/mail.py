"""Runs aiosmtpd on three ports: with STARTTLS and a password, with TLS and a password, and with neither.

  mail.py CERTIFICATE KEY MAIL_FILE STARTTLS_PORT SMTPS_PORT PLAIN_PORT

Appends `recipients|subject|body` to MAIL_FILE for each e-mail, and runs until its input is closed.
"""

import email
import email.policy
import ssl
import sys

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

certificate, key, mail_file, *ports = sys.argv[1:]


class Mailbox:
    def __init__(self, needs_login):
        self.needs_login = needs_login

    async def handle_RCPT(self, server, session, envelope, address, options):
        if self.needs_login and not session.authenticated:
            return "530 log in first"
        if address.startswith("gone@"):
            return "550 no such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        with open(mail_file, "a", encoding="utf-8") as file:
            print(",".join(envelope.rcpt_tos), message["subject"], message.get_content(), sep="|", file=file)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, data):
    return AuthResult(success=(data.login, data.password) == (b"anna@example.com", b"s3cret"), handled=False)


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
settings = [
    {"tls_context": tls, "require_starttls": True, "authenticator": authenticate},
    # aiosmtpd counts only STARTTLS as TLS.
    {"ssl_context": tls, "auth_require_tls": False, "authenticator": authenticate},
    {},
]
for port, options in zip(ports, settings):
    Controller(Mailbox(bool(options)), "127.0.0.1", int(port), ready_timeout=120, server_hostname="mail", **options).start()
print("ready", flush=True)
sys.stdin.read()
