// The pages without a session: tokens from the address's fragment, and the wait for an identity provider.
import { SCRIPTED, complain } from "/static/console.js";

const SLOWER_S = 5;
const FAILURES_MAX = 3;

const token = document.querySelector("[name=token]");
if (token && location.hash) {
  token.value = new URLSearchParams(`token=${location.hash.slice(1)}`).get("token");
  token.closest("label").hidden = true;
  if ("atOnce" in token.form.dataset) token.form.requestSubmit();
}
addEventListener("hashchange", () => location.reload());

async function poll(form) {
  let pause = Number(form.dataset.polls);
  for (let failures = 0; ; ) {
    await new Promise((resolve) => setTimeout(resolve, pause * 1000));
    const body = new URLSearchParams(new FormData(form));
    const answer = await fetch(form.action, { method: "POST", headers: SCRIPTED, body }).catch(() => null);
    if (answer?.status === 204) return location.assign(answer.headers.get("Location"));
    if (answer?.status === 202) {
      failures = 0;
      if ((await answer.json()).slow_down) pause += SLOWER_S;
    } else if (answer || ++failures >= FAILURES_MAX) {
      return complain(answer ? await answer.text() : "The console does not answer.", form);
    }
  }
}

new MutationObserver((_changes, observer) => {
  const form = document.querySelector("[data-polls]");
  if (!form) return;
  observer.disconnect();
  poll(form);
}).observe(document.body, { childList: true, subtree: true });
