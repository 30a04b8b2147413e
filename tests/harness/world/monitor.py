"""Monitors a cluster's availability from outside: etcd members, web servers and etcd writes.

Prints one line every 100 ms: the masters that respond, the public agents that serve (each `-` if none), the number
of successful writes, and the longest gap between writes in milliseconds since the previous line. A line on stdin
stops the monitor, which then counts the written keys on each master that responds.
"""
import base64, http.client, json, ssl, sys, threading, time

pki_dir, masters, public = sys.argv[1], json.loads(sys.argv[2]), json.loads(sys.argv[3])
context = ssl.create_default_context(cafile=pki_dir + "/ca.pem")
context.load_cert_chain(pki_dir + "/certificate.pem", pki_dir + "/key.pem")
ETCD, WEB = 2379, 80
# Seconds without a response before a node counts as down.
PROBE_TIMEOUT = 3
# Seconds before a write is retried on the next master.
WRITE_TIMEOUT = 2
responding, serving, stopped = {}, {}, threading.Event()
written, last, gap = 0, time.monotonic(), 0.0


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Connection:
    """A keep-alive connection. Connections to etcd use the client certificate."""

    def __init__(self, address, port, timeout):
        options = {"timeout": timeout} if port == WEB else {"timeout": timeout, "context": context}
        kind = http.client.HTTPConnection if port == WEB else http.client.HTTPSConnection
        self.client = kind(address, port, **options)

    def send(self, method, path, body=None):
        """Returns the status and body of the response, or `None` on failure."""
        try:
            self.client.request(method, path, body)
            response = self.client.getresponse()
            return response.status, response.read()
        except (OSError, http.client.HTTPException):
            self.client.close()
            return None


def watch(name, connection, path, results, is_up):
    """Polls one node. Retries a failure once, because a restart of the server breaks the keep-alive connection."""
    while not stopped.is_set():
        response = connection.send("GET", path) or connection.send("GET", path)
        results[name] = response is not None and is_up(response[0])
        time.sleep(0.1)


def write():
    global written, last, gap
    connections = [Connection(address, ETCD, WRITE_TIMEOUT) for address in masters.values()]
    while not stopped.is_set():
        body = json.dumps({"key": encode("monitor/%09d" % written), "value": encode("x")})
        # Try the master that accepted the last write first.
        for connection in list(connections):
            response = connection.send("POST", "/v3/kv/put", body)
            if response is not None and response[0] == 200:
                now = time.monotonic()
                written, gap, last = written + 1, max(gap, now - last), now
                break
            connections.append(connections.pop(0))
        time.sleep(0.05)


def count(address):
    body = json.dumps({"key": encode("monitor/"), "range_end": encode("monitor0"), "count_only": True})
    response = Connection(address, ETCD, 10).send("POST", "/v3/kv/range", body)
    return int(json.loads(response[1]).get("count", 0)) if response and response[0] == 200 else None


def report():
    global gap
    while not stopped.is_set():
        time.sleep(0.1)
        available = [",".join(sorted(name for name, ok in results.items() if ok)) or "-" for results in (responding, serving)]
        longest_gap, gap = max(gap, time.monotonic() - last), 0.0
        print(*available, written, int(longest_gap * 1000), flush=True)


for name, address in masters.items():
    # Any response counts, because an etcd member without a leader is running but reports itself unhealthy.
    connection = Connection(address, ETCD, PROBE_TIMEOUT)
    threading.Thread(target=watch, args=(name, connection, "/health", responding, lambda _: True), daemon=True).start()
for name, address in public.items():
    connection = Connection(address, WEB, PROBE_TIMEOUT)
    threading.Thread(
        target=watch, args=(name, connection, "/", serving, lambda status: status == 200), daemon=True
    ).start()
writer = threading.Thread(target=write, daemon=True)
writer.start()
reporter = threading.Thread(target=report, daemon=True)
reporter.start()
sys.stdin.readline()
stopped.set()
reporter.join()
writer.join()
print("end", written, json.dumps({name: count(address) for name, address in masters.items()}), flush=True)
