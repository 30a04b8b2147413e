"""webhook.py FILE: an admission webhook on port 8443 that denies every request. FILE has the certificate and its key."""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Judge(BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        verdict = {"uid": review.pop("request")["uid"], "allowed": False, "status": {"message": "judged in a pod"}}
        body = json.dumps({**review, "response": verdict}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1])
server = ThreadingHTTPServer(("", 8443), Judge)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
