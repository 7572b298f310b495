// Puts the chosen file into the form as base64, because only the server decides its encoding.
const chooser = document.getElementById("roster-file");

async function take() {
  const [file] = chooser.files;
  if (!file) return;
  const { elements } = chooser.form;
  elements.preview.disabled = true;
  try {
    const bytes = new Uint8Array(await file.slice(0, Number(chooser.dataset.bytesMax) + 1).arrayBuffer());
    elements.data.value = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
    elements.file.value = file.name;
    chooser.setCustomValidity("");
  } catch {
    chooser.setCustomValidity("This file cannot be read.");
  }
  elements.preview.disabled = false;
}
chooser.addEventListener("click", () => (chooser.value = "")); // or a corrected file of the same name would be no change
chooser.addEventListener("change", take);
take();
