// The check boxes of a folder. Each form in #selection is sent with the checked entries.
const listing = document.getElementById("listing");
const bar = document.getElementById("selection");
const boxes = () => [...listing.querySelectorAll("tbody [type=checkbox]")];
const checked = () => boxes().filter((box) => box.checked);
let last;

function show() {
  const names = checked().map((box) => box.dataset.name);
  const all = document.getElementById("select-all");
  bar.hidden = !all;
  bar.disabled = !names.length;
  bar.querySelector("[role=status]").textContent = `${names.length} selected`;
  for (const place of bar.querySelectorAll("[data-names]")) place.textContent = names.join(", ");
  // These act on the whole folder, and could be mistaken for actions on the selection.
  for (const action of ["share", "rename", "delete"]) document.querySelector(`[data-opens=${action}]`)?.toggleAttribute("disabled", names.length > 0);
  if (!all) return;
  all.checked = names.length === boxes().length;
  all.indeterminate = names.length > 0 && !all.checked;
}

listing.addEventListener("click", ({ target, shiftKey }) => {
  if (target.type !== "checkbox") return;
  const ends = [last, target].map((box) => boxes().indexOf(box)).sort((a, b) => a - b);
  const range = shiftKey && ends[0] >= 0 ? boxes().slice(ends[0], ends[1] + 1) : [];
  for (const box of target.id === "select-all" ? boxes() : range) box.checked = target.checked;
  last = target;
  show();
});
bar.addEventListener("formdata", ({ formData }) => formData.set("selected", checked().map((box) => box.value).join("\n")));
new MutationObserver(() => {  // an upload has renewed the list, and with it the selection
  bar.querySelector("dialog[open]:not(:has([aria-busy]))")?.close();
  show();
}).observe(listing, { childList: true });
addEventListener("pageshow", show);
show();
