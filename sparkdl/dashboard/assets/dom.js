// DOM and formatting helpers. Data is always inserted as text, never parsed as HTML.

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== ""));
  return element;
}

/** Create an HTML element. Function-valued attributes become event listeners. */
function h(tag, attributes = {}, ...children) {
  return populate(document.createElement(tag), attributes, children);
}

/** Create an SVG element. */
function s(tag, attributes = {}, ...children) {
  return populate(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

const isNumber = (value) => typeof value === "number" && Number.isFinite(value);

/** Format a number with four significant digits. */
function formatNumber(value) {
  if (!isNumber(value)) return "–";
  const size = Math.abs(value);
  if (size >= 1e4 && size < 1e15) return Math.round(value).toLocaleString("en");
  if (size !== 0 && size < 1e-3) return Number(value.toPrecision(3)).toExponential().replaceAll("-", "−");
  return Number.isInteger(value) ? String(value) : String(Number(value.toPrecision(4)));
}

/** Format a duration: 8.2 s, 4 min 10 s, 3 h 05 min, 2 days 4 h. */
function formatDuration(seconds) {
  if (!isNumber(seconds)) return "–";
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  const [s, m, hours] = [Math.round(seconds), Math.round(seconds / 60), Math.round(seconds / 3600)];
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${String(s % 60).padStart(2, "0")} s`;
  if (m < 1440) return `${Math.floor(m / 60)} h ${String(m % 60).padStart(2, "0")} min`;
  return `${Math.floor(hours / 24)} ${hours < 48 ? "day" : "days"} ${hours % 24} h`;
}

const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// page.py defines WORDING from the tables in train/titles.py.
const TITLES = new Map(WORDING.titles);
const ACRONYMS = new Map(WORDING.acronyms);

/** Turn a logged key into a label: val_top_5 -> validation top 5, and rmse/age -> RMSE: age. */
function title(key) {
  const [, split, name, target] = key.match(/^(val_|training_)?([^/]*)\/?(.*)$/s);
  const prefix = { val_: "validation ", training_: "training " }[split] ?? "";
  const words = TITLES.get(name) ?? name.split("_").map((word) => ACRONYMS.get(word) ?? word).join(" ");
  return prefix + words + (target && `: ${target}`);
}

/** Explain how the loss differs from the log loss, if both are among these metrics. */
const lossNote = (names) => (names.includes("loss") && names.includes("log_loss") ? h("div", { class: "soft" }, WORDING.lossNote) : "");

/** Label a metric of the history with its rows: loss -> training loss. */
const splitTitle = (name) => title(name.startsWith("val_") ? name : `training_${name}`);
