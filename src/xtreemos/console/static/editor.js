// The editor: Ctrl+S saves, and the browser asks before unsaved text is lost.
const form = document.getElementById("editor");
const field = form.elements.text;
let saved = field.defaultValue;
let sent;

form.addEventListener("formdata", () => (sent = field.value));
form.addEventListener("accepted", () => (saved = sent));
addEventListener("beforeunload", (event) => {
  if (field.value !== saved) event.preventDefault();
});
addEventListener("keydown", (event) => {
  if (event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
  event.preventDefault();
  form.requestSubmit();
});
