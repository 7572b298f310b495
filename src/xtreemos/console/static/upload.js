// Uploads files one after another, in pieces. files/uploads.py describes the protocol.
import { complain } from "/static/console.js";

const FILES_MAX = 1000;
const RETRY_MS = 2000;
const RETRIES_MAX = 900;
const REQUEST_MS = 300_000;
const input = document.getElementById("chosen");
const panel = document.getElementById("uploads");
let queue = Promise.resolve();
let pending = 0;

const sha256 = async (bytes) =>
  Array.from(new Uint8Array(await crypto.subtle.digest("SHA-256", bytes)), (byte) => byte.toString(16).padStart(2, "0")).join("");

class Upload {
  constructor(file) {
    this.file = file;
    this.stop = new AbortController();
    this.row = document.getElementById("upload").content.firstElementChild.cloneNode(true);
    this.row.querySelector("span").textContent = file.name;
    this.bar = this.row.querySelector("progress");
    [this.replace, this.cancel] = this.row.querySelectorAll("button");
    this.cancel.onclick = () => {
      this.stop.abort(new Error("Cancelled."));
      this.end("failed", "Cancelled.");
    };
    panel.querySelector("ul").append(this.row);
    panel.hidden = false;
  }

  say(text) {
    const status = this.row.querySelector("small");
    if (status.textContent !== text) status.textContent = text;
  }

  end(kind, text) {
    this.bar.className = kind;
    this.replace.hidden = this.cancel.hidden = true;
    this.say(text);
  }

  enqueue(replaces = "") {
    pending += 1;
    this.replace.hidden = true;
    this.say("Waiting");
    queue = queue.then(async () => {
      await this.send(replaces).catch((error) => this.end("failed", error.message));
      if (--pending === 0) refresh().catch(() => complain("The list is not up to date. Reload the page."));
    });
  }

  // Every step may be repeated.
  async ask(step, params, body) {
    const url = `/files/upload/${step}?${new URLSearchParams({ path: input.dataset.folder, name: this.file.name, ...params })}`;
    for (let retries = 0; retries < RETRIES_MAX; retries += 1) {
      const signal = AbortSignal.any([this.stop.signal, AbortSignal.timeout(REQUEST_MS)]);
      const [status, text] = await fetch(url, { method: "POST", body, signal, redirect: "manual" })
        .then(async (answer) => [answer.status, await answer.text()])
        .catch(() => [503, "The console does not answer."]);
      if (status === 200) return JSON.parse(text);
      this.stop.signal.throwIfAborted();
      if (status < 502) throw new Error(text || "Sign in again, then upload the file again to resume.");
      this.say(`${status === 503 ? text : "The console does not answer."} Retrying.`);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
    throw new Error("The console does not answer. Upload the file again to resume.");
  }

  async send(replaces) {
    let state = await this.ask("begin", { size: this.file.size, replaces });
    const { token, existing } = state;
    if (existing) {
      this.replace.hidden = false;
      this.replace.onclick = () => this.enqueue(existing);
      return this.say("A file of that name exists.");
    }
    document.querySelector(`[data-unfinished="${CSS.escape(state.name)}"]`)?.remove();
    while (state.done < state.size) {
      const offset = state.done;
      const bytes = await this.file.slice(offset, offset + state.piece_bytes).arrayBuffer().catch(() => {
        throw new Error("The file has changed on your device, or cannot be read. Choose it again.");
      });
      const isThere = offset + bytes.byteLength <= state.found;
      this.say(isThere ? "Comparing with the unfinished upload" : "Uploading");
      state = await this.ask("piece", { token, offset, digest: isThere ? await sha256(bytes) : "" }, isThere ? null : new Blob([bytes]));
      this.bar.value = state.done / state.size;
    }
    await this.ask("finish", { token });
    this.bar.value = 1;
    this.end("done", "Uploaded");
  }
}

async function refresh() {
  const fresh = new DOMParser().parseFromString(await (await fetch(location.href)).text(), "text/html");
  for (const id of ["listing", "volumes"]) document.getElementById(id).replaceChildren(...fresh.getElementById(id).childNodes);
}

function add(files) {
  if (pending + files.length > FILES_MAX) return complain(`Nothing was added: at most ${FILES_MAX} files can wait. Upload an archive.`);
  complain("");
  for (const file of files) new Upload(file).enqueue();
}

document.getElementById("choose").onclick = () => input.click();
input.onchange = () => {
  add([...input.files]);
  input.value = "";
};
for (const type of ["dragover", "dragleave", "drop"]) {
  addEventListener(type, (event) => {
    const { types, items, files } = event.dataTransfer;
    if (!types.includes("Files")) return;
    event.preventDefault();
    document.body.classList.toggle("dropping", type === "dragover");
    if (type !== "drop") return;
    if ([...items].some((item) => item.webkitGetAsEntry()?.isDirectory)) complain("Nothing was added: drop files or an archive, not a folder.");
    else add([...files]);
  });
}
addEventListener("beforeunload", (event) => {
  if (pending) event.preventDefault();
});
