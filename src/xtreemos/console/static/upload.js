// Uploads files one after another, in pieces. files/uploads.py describes the protocol.
import { complain } from "/static/console.js";

const FILES_MAX = 5000;
const RETRY_MS = 2000;
const RETRIES_MAX = 900;
const REQUEST_MS = 300_000;
const input = document.getElementById("chosen");
const panel = document.getElementById("uploads");
let queue = Promise.resolve();
let pending = 0;
const latest = new Map();  // by path

// The line above the list, in which a single failure among many files would not be seen.
function sumUp() {
  const count = (kind) => [...latest.values()].filter((one) => one.kind === kind).length;
  const [done, failed, taken] = ["done", "failed", "taken"].map(count);
  const line = document.getElementById("uploaded");
  line.textContent = `${done} of ${latest.size} uploaded${failed ? `, ${failed} failed` : ""}${taken ? `, ${taken} not replaced` : ""}`;
  line.className = `state ${failed ? "failed" : done < latest.size ? "waiting" : "done"}`;
  document.getElementById("replace-all").hidden = taken < 2;
}

const sha256 = async (bytes) =>
  Array.from(new Uint8Array(await crypto.subtle.digest("SHA-256", bytes)), (byte) => byte.toString(16).padStart(2, "0")).join("");

class Upload {
  // Without a file, it creates an empty folder.
  constructor(path, file) {
    latest.set(path, this);
    this.path = path;
    this.file = file;
    this.stop = new AbortController();
    this.row = document.getElementById("upload").content.firstElementChild.cloneNode(true);
    this.row.querySelector("span").textContent = path;
    this.bar = this.row.querySelector("progress");
    [this.replace, this.cancel] = this.row.querySelectorAll("button");
    this.cancel.onclick = () => {
      this.stop.abort(new Error("Cancelled."));
      this.end("failed", "Cancelled.");
      sumUp();
    };
    panel.querySelector("ul").append(this.row);
    panel.hidden = false;
  }

  say(text) {
    const status = this.row.querySelector("small");
    if (status.textContent !== text) status.textContent = text;
  }

  end(kind, text) {
    this.bar.className = this.kind = kind;
    this.replace.hidden = this.cancel.hidden = true;
    this.say(text);
  }

  enqueue(replaces = "") {
    pending += 1;
    this.kind = "waiting";
    this.replace.hidden = true;
    this.say("Waiting");
    queue = queue.then(async () => {
      await this.send(replaces).catch((error) => this.end("failed", error.message));
      if (this.kind === "done") this.row.parentNode.append(this.row);
      sumUp();
      if (--pending === 0) refresh().catch(() => complain("The list is not up to date. Reload the page."));
    });
  }

  // Every step may be repeated.
  async ask(step, params, body) {
    const url = `/files/upload/${step}?${new URLSearchParams({ path: input.dataset.folder, name: this.path, ...params })}`;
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
    if (!this.file) {
      await this.ask("folder");
      this.bar.value = 1;
      return this.end("done", "Created");
    }
    let state = await this.ask("begin", { size: this.file.size, replaces });
    const { token, existing } = state;
    if (existing) {
      this.kind = "taken";
      this.replace.hidden = false;
      this.replace.onclick = () => this.enqueue(existing);
      return this.say("A file of that name exists.");
    }
    document.querySelector(`[data-unfinished="${CSS.escape(this.path.includes("/") ? this.path : state.name)}"]`)?.remove();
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
  for (const [path, file] of files) new Upload(path, file).enqueue();
  sumUp();
}

// Adds [path, file] to `found` for all that is in a dropped entry. A reader returns a folder in batches.
async function walk(entry, found) {
  const [path, before] = [entry.fullPath.slice(1), found.length];
  if (entry.isFile) return found.push([path, await new Promise((...ends) => entry.file(...ends))]);
  const reader = entry.createReader();
  while (found.length <= FILES_MAX) {
    const batch = await new Promise((...ends) => reader.readEntries(...ends));
    if (!batch.length) break;
    for (const one of batch) await walk(one, found);
  }
  if (found.length === before) found.push([path, null]);
}

async function addDropped(items) {
  const found = [];
  for (const [entry, file] of items.map((item) => [item.webkitGetAsEntry(), item.getAsFile()])) {
    if (entry?.isDirectory) await walk(entry, found);
    else if (file) found.push([file.name, file]);
  }
  add(found);
}

for (const suffix of ["", "-folder"]) {
  const chooser = document.getElementById(`chosen${suffix}`);
  document.getElementById(`choose${suffix}`).onclick = () => chooser.click();
  chooser.onchange = () => {
    add([...chooser.files].map((file) => [file.webkitRelativePath || file.name, file]));
    chooser.value = "";
  };
}
document.getElementById("replace-all").onclick = () => {
  for (const one of latest.values()) if (one.kind === "taken") one.replace.click();
  sumUp();
};
for (const type of ["dragover", "dragleave", "drop"]) {
  addEventListener(type, (event) => {
    const { types, items } = event.dataTransfer;
    if (!types.includes("Files")) return;
    event.preventDefault();
    document.body.classList.toggle("dropping", type === "dragover");
    if (type !== "drop") return;
    addDropped([...items]).catch((error) => complain(`Nothing was added, because a folder cannot be read. ${error.message}`));
  });
}
addEventListener("beforeunload", (event) => {
  if (pending) event.preventDefault();
});
