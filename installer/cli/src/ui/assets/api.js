// Talks to `castrum ui`. A result is an object with either `data` or `error`, and perhaps `notes`.

const SESSION = "castrum-session";
const RECONNECT_MS = 2000;
const POLL_MS = 5000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const authorized = (key = localStorage.getItem(SESSION)) => ({ Authorization: `Bearer ${key}` });

/** Exchanges the token in the address for a session. If the token was used, an existing session still applies. */
export async function signIn() {
  const token = location.hash.match(/^#token=(\w+)$/)?.[1];
  if (!token) return;
  history.replaceState(null, "", "#/");
  const response = await fetch("/api/session", { method: "POST", headers: authorized(token) });
  if (response.ok) localStorage.setItem(SESSION, (await response.json()).session);
}

export async function request(path, body) {
  const headers = { ...authorized(), "Content-Type": "application/json" };
  try {
    const response = await fetch(`/api/${path}`, body ? { method: "POST", headers, body: JSON.stringify(body) } : { headers });
    if (response.status === 401) return { connection: "denied" };
    if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
    return await response.json();
  } catch (error) {
    return { connection: "lost", error: { message: "the request to `castrum ui` failed", causes: [error.message], hints: [] } };
  }
}

/** Repeats the requests whose results are on the screen. */
export class Polls {
  #byPath = new Map();
  #used = new Set();

  constructor(onResult) {
    this.onResult = onResult;
  }

  /** The latest result, if there is one yet. Empty parameters are left out. */
  latest(endpoint, parameters = {}, { repeats = true } = {}) {
    const path = `${endpoint}?${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value))}`;
    this.#used.add(path);
    if (!this.#byPath.has(path)) this.#repeat(path);
    return Object.assign(this.#byPath.get(path), { repeats }).result;
  }

  /** Ends the requests that were not used since the previous call. */
  endUnused() {
    for (const path of this.#byPath.keys()) {
      if (!this.#used.has(path)) this.#byPath.delete(path);
    }
    this.#used.clear();
  }

  /** After an error, the last data stays visible. A slow request is repeated less often. */
  async #repeat(path) {
    const poll = {};
    this.#byPath.set(path, poll);
    while (this.#byPath.get(path) === poll) {
      const started = performance.now();
      if (!poll.result || (poll.repeats && !document.hidden)) {
        poll.result = { data: poll.result?.data, ...(await request(path)) };
        this.onResult();
      }
      await sleep(Math.max(POLL_MS, 2 * (performance.now() - started)));
    }
  }
}

/** Reports each result of `topics` until `signal` aborts, and whether the connection is `live`, `lost` or `denied`. */
export async function watch(topics, signal, onResult, onConnection) {
  while (!signal.aborted) {
    try {
      const response = await fetch(`/api/watch?topics=${topics}`, { headers: authorized(), signal });
      if (response.status === 401) return onConnection("denied");
      onConnection("live");
      await readLines(response.body, (line) => onResult(JSON.parse(line)));
    } catch {
      if (signal.aborted) return;
    }
    onConnection("lost");
    await sleep(RECONNECT_MS);
  }
}

async function readLines(body, onLine) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    lines.forEach(onLine);
  }
}
