// The editor: CodeMirror in place of the text field. Ctrl+S saves, and the browser asks before unsaved text is lost.
const form = document.getElementById("editor");
const field = form.elements.text;
let saved = field.defaultValue;
let sent;

const hasTabs = /^\t/m.test(saved) || /makefile|\.mk$|\.tsv$/i.test(field.dataset.name);
const editor = CodeMirror.fromTextArea(field, {
  mode: field.dataset.mode || null,
  theme: "console",
  lineNumbers: true,
  indentUnit: 4,
  indentWithTabs: hasTabs,
  screenReaderLabel: "Text",
  extraKeys: {
    Tab: () => editor.execCommand(editor.somethingSelected() ? "indentMore" : hasTabs || !field.dataset.mode ? "insertTab" : "insertSoftTab"),
    "Shift-Tab": "indentLess",
    "Shift-Esc": () => form.elements.copy.focus(),
  },
});
editor.on("changes", () => editor.save());
editor.getScrollerElement().tabIndex = 0;
document.fonts.ready.then(() => editor.refresh());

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
