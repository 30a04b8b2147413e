"""Download the node agent from a master, verify its digest, and start it.

Usage: python3 fetch-agent.py BOOT_JSON. Standard library only; idempotent.
"""
import hashlib
import json
import os
import ssl
import subprocess
import sys
import time
import urllib.request

AGENT = "/opt/castrum/bin/castrum-agent"


def download(boot, address, context, path):
    host = f"[{address}]" if ":" in address else address
    url = f"https://{host}:{boot['api_port']}/v1/blob/{boot['agent']}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    digest = hashlib.sha256()
    with opener.open(url, timeout=20) as response, open(path, "wb") as file:
        while chunk := response.read(1 << 16):
            digest.update(chunk)
            file.write(chunk)
        file.flush()
        os.fsync(file.fileno())
    if digest.hexdigest() != boot["agent"]:
        raise ValueError(f"{url} has the wrong digest: {digest.hexdigest()}")


def fetch(boot):
    context = ssl.create_default_context(cadata=boot["ca"])
    delay, last_error = 0.3, None
    while True:
        for master in boot["masters"]:
            try:
                return download(boot, master["address"], context, AGENT + ".new")
            except (OSError, ValueError) as error:
                if str(error) != last_error:
                    last_error = str(error)
                    print(f"castrum: cannot download the agent from {master['name']} yet: {error}", flush=True)
        time.sleep(delay)
        delay = min(delay * 1.3, 3.0)


def main(boot_file):
    with open(boot_file, encoding="utf-8") as file:
        boot = json.load(file)
    os.makedirs(os.path.dirname(AGENT), exist_ok=True)
    fetch(boot)
    os.chmod(AGENT + ".new", 0o755)
    os.replace(AGENT + ".new", AGENT)
    subprocess.run(["systemctl", "daemon-reload"], check=True)
    subprocess.run(["systemctl", "enable", "--now", "--no-block", "castrum-agent.service"], check=True)


main(*sys.argv[1:])
