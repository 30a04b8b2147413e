"""azurite.py DIR ACCOUNT KEY: runs Azurite with the container `clusters`, and prints its port. Exits at the end of input.

Azurite is installed into DIR with npm.
"""
import base64
import email.utils
import hmac
import os
import re
import subprocess
import sys
import threading
import urllib.request

VERSION = "3.38.0"
directory, account, key = sys.argv[1:]
prefix = os.path.join(directory, VERSION)
if not os.path.exists(f"{prefix}/package-lock.json"):
    install = ["npm", "install", "--prefix", prefix, "--ignore-scripts", "--no-audit", "--no-fund", f"azurite@{VERSION}"]
    subprocess.run(install, check=True, stdout=sys.stderr)


def create_container(port):
    """Signs the request as in https://learn.microsoft.com/rest/api/storageservices/authorize-with-shared-key."""
    headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items())
    signed += f"/{account}/{account}/clusters\nrestype:container"
    signature = base64.b64encode(hmac.digest(base64.b64decode(key), signed.encode(), "sha256")).decode()
    headers["Authorization"] = f"SharedKey {account}:{signature}"
    url = f"http://127.0.0.1:{port}/{account}/clusters?restype=container"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(urllib.request.Request(url, method="PUT", headers=headers)).close()


options = ["--blobHost", "127.0.0.1", "--blobPort", "0", "--inMemoryPersistence", "--disableTelemetry", "--silent"]
server = subprocess.Popen(
    [f"{prefix}/node_modules/.bin/azurite-blob", *options],
    env={**os.environ, "AZURITE_ACCOUNTS": f"{account}:{key}"},
    stdin=subprocess.DEVNULL,
    stdout=subprocess.PIPE,
    # Node would leave an inherited pipe non-blocking, which cuts off the report of a failed test.
    stderr=subprocess.STDOUT,
    text=True,
)
try:
    port = next(match[1] for line in server.stdout if (match := re.search(r"listens on \S+:(\d+)", line)))
    threading.Thread(target=server.stdout.read, daemon=True).start()
    create_container(port)
    print(port, flush=True)
    sys.stdin.read()
finally:
    server.kill()
