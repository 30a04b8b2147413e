"""smtp.py ADDRESS PORT USER PASSWORD: an SMTP server that requires STARTTLS and a login, and prints each mail as one line.

Its certificate and key are in `smtp.pem`.
"""

import asyncio
import email
import email.policy
import json
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult

ADDRESS, PORT, USER, PASSWORD = sys.argv[1:]


class Printer:
    async def handle_DATA(self, _server, _session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        fields = {"to": envelope.rcpt_tos, "title": mail["Subject"], "message": mail.get_content()}
        print(json.dumps(fields), flush=True)
        return "250 Queued"


def authenticate(_server, _session, _envelope, _mechanism, given):
    is_right = (given.login.decode(), given.password.decode()) == (USER, PASSWORD)
    return AuthResult(success=is_right, handled=False)


async def serve():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("smtp.pem")
    options = {"tls_context": tls, "require_starttls": True, "auth_required": True, "authenticator": authenticate}

    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: SMTP(Printer(), hostname="smtp.test", **options), ADDRESS, int(PORT))
    await server.serve_forever()


asyncio.run(serve())
