"""shop.py PSQL: a web app that keeps connections open. `/visit` counts in PostgreSQL, and `/peer` prints the client's address."""

import signal
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VISIT = "CREATE TABLE IF NOT EXISTS visits (id serial); INSERT INTO visits DEFAULT VALUES; SELECT count(*) FROM visits"


class Shop(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/visit":
            body = subprocess.check_output([sys.argv[1], "--quiet", "--tuples-only", "--no-align", "--command", VISIT])
        elif self.path == "/peer":
            body = self.headers.get("X-Forwarded-For", self.client_address[0]).encode()
        else:
            body = b"open"

        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
ThreadingHTTPServer(("", 8080), Shop).serve_forever()
