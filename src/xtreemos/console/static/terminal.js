// Joins xterm.js to the WebSocket of pages/terminal.py.
import { pageSocket, setOffline } from "/static/console.js";
import { FitAddon } from "/static/vendor/addon-fit.mjs";
import { Terminal } from "/static/vendor/xterm.mjs";

const RECONNECT_MS = 1000;
const REDRAW_MS = 100;
const PIECE_BYTES = 65536;
const KEYS = { Esc: "\x1b", Tab: "\t", "Ctrl+C": "\x03", Up: "\x1b[A", Down: "\x1b[B" };

await document.fonts.load('13px "JetBrains Mono"');
const place = document.getElementById("terminal");
const reader = document.getElementById("reader");
reader.checked = localStorage.screenReader === "true";
const terminal = new Terminal({
  fontFamily: '"JetBrains Mono", monospace',
  fontSize: 13,
  scrollback: 5000,
  minimumContrastRatio: 4.5,
  screenReaderMode: reader.checked,
  theme: { background: "#0e1116", foreground: "#e7e9ee" },
});
const fit = new FitAddon();
terminal.loadAddon(fit);
terminal.open(place);
fit.fit();
terminal.focus();
new ResizeObserver(() => fit.fit()).observe(place);
reader.onchange = () => (localStorage.screenReader = terminal.options.screenReaderMode = reader.checked);

let socket;
let replaying = true; // xterm.js answers the queries in earlier output again, and those answers must not become input
const send = (data) => socket.readyState === WebSocket.OPEN && socket.send(data);
const sendSize = (rows = terminal.rows) => send(JSON.stringify({ size: [rows, terminal.cols] }));
function type(bytes) {
  for (let at = 0; !replaying && at < bytes.length; at += PIECE_BYTES) send(bytes.subarray(at, at + PIECE_BYTES));
}

function connect() {
  socket = pageSocket();
  socket.binaryType = "arraybuffer";
  socket.onopen = () => {
    replaying = true;
    setOffline("");
    terminal.reset();
    sendSize(terminal.rows + 1); // only a change of size makes a full-screen program draw again
    setTimeout(sendSize, REDRAW_MS);
  };
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") {
      socket.onclose = null;
      return setOffline(data);
    }
    terminal.write(new Uint8Array(data), () => {
      replaying = false;
      send(JSON.stringify({ drawn: data.byteLength }));
    });
  };
  socket.onclose = () => {
    setOffline("The terminal is not connected. Retrying; reload the page if this lasts.");
    setTimeout(connect, RECONNECT_MS);
  };
}
connect();

terminal.onResize(() => sendSize());
terminal.onData((text) => type(new TextEncoder().encode(text)));
terminal.onBinary((text) => type(Uint8Array.from(text, (one) => one.charCodeAt(0))));
terminal.attachCustomKeyEventHandler((event) => {
  if (event.type !== "keydown" || !event.shiftKey) return true;
  if (event.key === "Escape") document.getElementById("leave").focus();
  else if (event.ctrlKey && event.key === "C") navigator.clipboard.writeText(terminal.getSelection());
  else return true;
  event.preventDefault();
  return false;
});
for (const button of document.querySelectorAll("[data-key]")) {
  button.onclick = () => {
    terminal.input(KEYS[button.textContent]);
    terminal.focus();
  };
}
