// The behaviour of all pages: live regions, forms, dialogs and the search key. The server renders all HTML.
import { Idiomorph } from "/static/vendor/idiomorph.esm.js";

const RECONNECT_MS = 2000;
const PREVIEW_MS = 400;
export const SCRIPTED = { "X-Console-Script": "1" };
const NO_ANSWER = "The console does not answer. The change may have been made all the same.";

const parse = (html) => new DOMParser().parseFromString(html, "text/html");
export const pageSocket = () => new WebSocket(location.href.replace(/^http/, "ws").split("#")[0]);

export function setOffline(text) {
  document.getElementById("offline").textContent = text;
}

// Shows an error in the form or dialog that caused it, or else at the top of the page.
export function complain(text, near) {
  const place = near?.querySelector("[role=alert]") ?? document.getElementById("alert");
  place.textContent = text;
  if (text) place.scrollIntoView({ block: "nearest" });
}

// A live update leaves alone what the user is working with.
const gently = {
  ignoreActiveValue: true,
  callbacks: {
    beforeNodeMorphed: (node) => !node.matches?.("dialog[open], [aria-busy]") && !isSelected(node),
    beforeNodeRemoved: (node) => !node.matches?.("dialog[open]"),
    beforeAttributeUpdated: (name) => name !== "open",
  },
};
const isSelected = (node) => node.nodeName === "PRE" && !getSelection().isCollapsed && getSelection().containsNode(node, true);

let socket = null;
function follow() {
  if (socket || document.hidden || !document.querySelector("[data-live]")) return;
  socket = pageSocket();
  socket.onmessage = ({ data }) => {
    const { html, error } = JSON.parse(data);
    setOffline(error ? `This page is not up to date. ${error}` : "");
    for (const fresh of parse(html ?? "").querySelectorAll("[data-live]")) {
      const old = document.getElementById(fresh.id);
      if (old) Idiomorph.morph(old, fresh.cloneNode(true), gently);
    }
  };
  socket.onclose = () => {
    socket = null;
    setOffline("This page is not up to date: the connection or your session has ended. Retrying.");
    setTimeout(follow, RECONNECT_MS);
  };
}
document.addEventListener("visibilitychange", () => {
  if (document.hidden && socket) {
    socket.onclose = null;
    socket.close();
    socket = null;
  }
  follow();
});
follow();

const post = (url, form, submitter) =>
  fetch(url, { method: "POST", headers: SCRIPTED, body: new URLSearchParams(new FormData(form, submitter)) });

// A form with `data-native` is sent by the browser itself.
document.addEventListener("submit", async (event) => {
  const { target: form, submitter } = event;
  if (event.defaultPrevented || form.getAttribute("method") !== "post" || "native" in form.dataset) return;
  event.preventDefault();
  if (form.ariaBusy) return;
  form.ariaBusy = "true";
  complain("", form);
  try {
    const answer = await post(submitter?.getAttribute("formaction") ?? form.getAttribute("action"), form, submitter);
    if (answer.status === 204) {
      form.dispatchEvent(new Event("accepted"));
      addEventListener("pagehide", () => (form.ariaBusy = null), { once: true });
      return location.assign(answer.headers.get("Location"));
    }
    const text = await answer.text();
    if (answer.ok) {
      form.closest("dialog")?.close();
      Idiomorph.morph(document.querySelector("main"), parse(text).querySelector("main").cloneNode(true));
      document.querySelector("[data-result]")?.focus();
    } else complain(text, form.isConnected ? form : null);
  } catch {
    complain(NO_ANSWER, form);
  }
  form.ariaBusy = null;
});

for (const form of document.querySelectorAll("[data-preview]")) {
  const place = document.getElementById("preview");
  let timer;
  const update = async (mine) => {
    const answer = await post(form.dataset.preview, form).catch(() => null);
    const text = answer ? await answer.text() : "The console does not answer.";
    if (mine !== timer) return;
    if (answer?.ok) place.replaceChildren(...parse(text).body.childNodes);
    else place.textContent = text;
  };
  const schedule = () => {
    clearTimeout(timer);
    timer = setTimeout(() => update(timer), PREVIEW_MS);
  };
  form.addEventListener("input", schedule);
  if (form.checkValidity()) schedule();
}

// A part of a dialog with `data-fetches` gets its content from that address, unless it has some.
async function show(dialog) {
  dialog.showModal();
  for (const part of dialog.querySelectorAll("[data-fetches][hidden]")) {
    const answer = await fetch(part.dataset.fetches, { headers: SCRIPTED }).catch(() => null);
    if (!answer?.ok || answer.redirected) return complain("Some choices could not be loaded. Reload the page to try again.", dialog);
    part.replaceChildren(...parse(await answer.text()).body.children);
    part.hidden = !part.children.length;
  }
}

document.addEventListener("click", async ({ target }) => {
  const button = target.closest("button");
  if (!button) return;
  const { opens, closes, copies } = button.dataset;
  if (opens) await show(document.getElementById(opens));
  if (closes !== undefined) button.closest("dialog").close();
  if (copies) {
    await navigator.clipboard.writeText(document.getElementById(copies).textContent);
    button.lastChild.textContent = "Copied";
  }
});

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("[type=search]");
  if (event.key !== "/" || !search || event.target.closest("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
});
