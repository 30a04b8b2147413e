#!/usr/bin/env python3
# An example provider. Its machines are entries of a JSON file, which the setting `state` names.
# It needs only Python 3: link it as `castrum-provider-example` into a directory in PATH.
import fcntl, json, os, sys, time, uuid

KINDS = ["network", "machine"]
CAPABILITIES = {"kinds": KINDS, "user_data": True, "power": True}
SITE_SCHEMA = {"type": "object", "additionalProperties": False, "properties": {
    "state": {"type": "string", "description": "The path of the JSON file that holds the resources."},
    "seconds": {"type": "number", "minimum": 0, "default": 0, "description": "How long creating a resource takes."}}}

class Failed(Exception): pass

def fail(kind, message, hint=None): raise Failed({"class": kind, "message": message, "hint": hint})

def send(kind, **fields): print(json.dumps({"type": kind, **fields}), flush=True)

# The methods. Each receives the site's resources by path, the call, and `save`, which persists the progress so far.

def observe(resources, call, save): return {"resources": resources}

def ensure(resources, call, save):
    path, kind, digest = call["request"]["path"], call["request"]["spec"]["kind"], call["request"]["digest"]
    if kind not in KINDS: fail("unsupported", f"`{path}`: this provider does not support {kind}")
    old = resources.setdefault(path, {"path": path, "id": uuid.uuid4().hex[:12], "ready": False, "spec": None})
    new = {**old, "ready": True, "spec": digest}
    if kind == "machine":  # a real provider would pass the user data to a new machine here
        created = {"address": "192.0.2.1", "created_at": int(time.time() * 1000), "incarnation": old["id"]}
        new["machine"] = {**old.setdefault("machine", {**created, "power": "on"}), "power": "on"}
    save()  # record the resource first, so that a retry finds and completes it
    if not old["ready"]:
        send("progress", id=call["id"], message=f"creating the {kind}")
        time.sleep(hello["settings"].get("seconds", 0))
    resources[path] = new
    return {"change": "created" if not old["ready"] else "unchanged" if new == old else "changed", "resource": new}

def remove(resources, call, save):
    if "/network/" in call["path"] and any("/machine/" in path for path in resources):
        fail("not-ready", "the network is in use")
    return "removed" if resources.pop(call["path"], None) else "absent"

def power(resources, call, save):
    machine = resources.get(call["machine"], {}).get("machine") or fail("invalid", f"no machine `{call['machine']}`")
    if call["method"] == "power-state": return machine["power"]
    machine["power"] = call.get("power", "off")

METHODS = {"preflight": lambda *_: [], "observe": observe, "ensure": ensure, "remove": remove, "power": power}

def perform(call):
    method = METHODS.get(call["method"].split("-")[0]) or fail("unsupported", "unknown method")
    state_file = hello["settings"].get("state") or fail("invalid", "no state file", "give the setting `state`")
    with open(state_file + ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # serializes calls across processes
        state = json.load(open(state_file)) if os.path.exists(state_file) else {}
        def save():
            with open(state_file + ".new", "w") as file: json.dump(state, file)
            os.replace(state_file + ".new", state_file)  # atomic, even if the process is killed
        resources = state.setdefault(hello["cluster"], {}).setdefault(hello["site"], {})  # only this cluster and site
        try: return method(resources, call, save)
        finally: save()

def respond(call):
    try: return send("response", id=call["id"], result=perform(call))
    except OSError as error: failure = {"class": "transient", "message": f"cannot access the state file: {error}"}
    except Failed as failed: failure = failed.args[0]
    if call["method"] != "observe": return send("failure", id=call["id"], failure=failure)
    unobserved = {"site": hello["site"], "kind": None, "reason": failure["message"]}
    send("response", id=call["id"], result={"resources": {}, "unobserved": [unobserved]})  # never report it as absent

hello = json.loads(sys.stdin.readline() or sys.exit())
if hello["contract"] != 2: sys.exit(send("reject", failure={"class": "unsupported", "message": "expected version 2"}))
if "validate" in hello: sys.exit(send("validated", schema={"site": SITE_SCHEMA}, problems=[]))
send("hello", contract=2, provider="example", version="1", capabilities=CAPABILITIES)
while (message := json.loads(sys.stdin.readline() or '{"type": "shutdown"}'))["type"] != "shutdown":
    if message["type"] == "call": respond(message)  # calls run synchronously, so there is nothing to cancel
