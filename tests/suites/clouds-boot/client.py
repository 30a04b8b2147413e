"""client.py CERTIFICATE URL...: requests each URL ten times a second, until standard input closes. Prints the results as JSON.

Each request has its own connection and is not retried. It also has its own thread, so that an outage does not lower the rate.
"""

import json
import select
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

TIMEOUT_SECONDS = 10


def request(opener, url):
    """Returns a description of the failure, or `None`."""
    started = time.strftime("%T")
    try:
        with opener.open(url, timeout=TIMEOUT_SECONDS) as response:
            response.read()
    except Exception as error:
        print(f"{started} {url}: {error}", file=sys.stderr)
        return f"{started} {error}"
    return None


def main(certificate, *urls):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.load_cert_chain(certificate)
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=tls))

    requests = {url: [] for url in urls}
    with ThreadPoolExecutor(max_workers=500) as threads:
        while not select.select([sys.stdin], [], [], 0.1)[0]:
            for url in urls:
                requests[url].append(threads.submit(request, opener, url))

    results = {}
    for url, sent in requests.items():
        results[url] = {"sent": len(sent), "failures": [one.result() for one in sent if one.result()]}
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
