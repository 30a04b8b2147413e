// Talks to `castrum ui`. A result is an object with either `data` or `error`, and perhaps `notes`.

const SESSION = "castrum-session";
const RECONNECT_MS = 2000;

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
    if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
    return await response.json();
  } catch (error) {
    return { error: { message: "the request to `castrum ui` failed", causes: [error.message], hints: [] } };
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
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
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
