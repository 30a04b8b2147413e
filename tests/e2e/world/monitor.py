"""Looks at a cluster from outside, on and on: which masters' etcd answer, which public agents serve, and what is written.

Every tenth of a second one line: the masters that answer, the public agents that serve (each `-` for none), how many writes
were taken, and the longest time in milliseconds without one since the line before. A line on standard input ends it: then it
counts what it wrote at each master that answers.
"""
import base64, http.client, json, ssl, sys, threading, time

folder, masters, public = sys.argv[1], json.loads(sys.argv[2]), json.loads(sys.argv[3])
context = ssl.create_default_context(cafile=folder + "/ca.pem")
context.load_cert_chain(folder + "/certificate.pem", folder + "/key.pem")
STORE, EDGE = 2379, 80
# One that does not answer within this time is away.
PATIENCE = 3
# One that takes no write within this time is passed over for the next.
WRITE = 2
answering, serving, over = {}, {}, threading.Event()
written, last, gap = 0, time.monotonic(), 0.0


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Line:
    """A connection that is kept for as long as it answers; to the port of the store with the certificate."""

    def __init__(self, address, port, patience):
        words = {"timeout": patience} if port == EDGE else {"timeout": patience, "context": context}
        kind = http.client.HTTPConnection if port == EDGE else http.client.HTTPSConnection
        self.to = kind(address, port, **words)

    def ask(self, method, path, body=None):
        """The status and the text of an answer; `None` without one."""
        try:
            self.to.request(method, path, body)
            answer = self.to.getresponse()
            return answer.status, answer.read()
        except (OSError, http.client.HTTPException):
            self.to.close()
            return None


def watch(name, line, path, found, good):
    """Whoever was not heard is asked once more at once: a connection that was kept ends with the process at its other end."""
    while not over.is_set():
        answer = line.ask("GET", path) or line.ask("GET", path)
        found[name] = answer is not None and good(answer[0])
        time.sleep(0.1)


def write():
    global written, last, gap
    lines = [Line(address, STORE, WRITE) for address in masters.values()]
    while not over.is_set():
        body = json.dumps({"key": encode("witness/%09d" % written), "value": encode("x")})
        # The one that took the last write is asked first.
        for line in list(lines):
            answer = line.ask("POST", "/v3/kv/put", body)
            if answer is not None and answer[0] == 200:
                now = time.monotonic()
                written, gap, last = written + 1, max(gap, now - last), now
                break
            lines.append(lines.pop(0))
        time.sleep(0.05)


def count(address):
    body = json.dumps({"key": encode("witness/"), "range_end": encode("witness0"), "count_only": True})
    answer = Line(address, STORE, 10).ask("POST", "/v3/kv/range", body)
    return int(json.loads(answer[1]).get("count", 0)) if answer and answer[0] == 200 else None


def tell():
    global gap
    while not over.is_set():
        time.sleep(0.1)
        here = [",".join(sorted(name for name, ok in found.items() if ok)) or "-" for found in (answering, serving)]
        quiet, gap = max(gap, time.monotonic() - last), 0.0
        print(*here, written, int(quiet * 1000), flush=True)


for name, address in masters.items():
    # A store without a leader answers, and says that it is not well: it is there.
    line = Line(address, STORE, PATIENCE)
    threading.Thread(target=watch, args=(name, line, "/health", answering, lambda _: True), daemon=True).start()
for name, address in public.items():
    line = Line(address, EDGE, PATIENCE)
    threading.Thread(
        target=watch, args=(name, line, "/.castrum/edge", serving, lambda status: status == 200), daemon=True
    ).start()
writer = threading.Thread(target=write, daemon=True)
writer.start()
teller = threading.Thread(target=tell, daemon=True)
teller.start()
sys.stdin.readline()
over.set()
teller.join()
writer.join()
print("end", written, json.dumps({name: count(address) for name, address in masters.items()}), flush=True)
