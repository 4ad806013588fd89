// Render the embedded data of a report, or poll the server for a live dashboard.

const POLL_S = 1, MAX_POLL_S = 15; // polling interval, and its upper limit while the server is unreachable
let chosen = null; // number of the selected fit; null shows the first
const panels = [testSetPanel(), comparePanel((number) => { chosen = number; if (embedded) show(embedded); else poll(); }), headPanel(), performancePanel(), evaluationPanel(), verdictPanel(), diagnosticsPanel(), chartsPanel(), workersPanel(), messagesPanel(), examplesPanel(), answersPanel(), networkPanel(), aboutPanel()];
const embedded = JSON.parse(document.getElementById("data").textContent);
document.body.append(h("main", {}, panels.map((panel) => panel.root)));

const pageTitle = () => (embedded ? "Training report" : "Training dashboard");

function show(data, connection = "") {
  const fit = data.fits.find((each) => each.number === chosen && each.updates) || data.fits[0];
  if (!fit) return;
  document.title = `${fit.status === "training" && fit.steps_per_epoch ? `${Math.floor((100 * fit.step) / (fit.epochs * fit.steps_per_epoch))} % ` : ""}${pageTitle()} – sparkdl`;
  for (const panel of panels) panel.show(fit, connection, data);
}

const abouts = new Map(); // cached static metadata by fit number
let last = embedded, failures = 0, timer = null;

async function poll() {
  clearTimeout(timer);
  try {
    const query = new URLSearchParams(location.search);
    if (chosen !== null) query.set("fit", chosen);
    const shown = last?.fits[0];
    if (shown?.about) query.set("known", shown.number);
    const response = await fetch(`data?${query}`, { signal: AbortSignal.timeout(10_000) });
    if (!response.ok) throw new Error(await response.text());
    const data = await response.json();
    const [fit] = data.fits;
    if (fit?.about) abouts.set(fit.number, fit.about);
    else if (fit) fit.about = abouts.get(fit.number);
    last = data;
    failures = 0;
    show(last);
  } catch {
    failures += 1;
    if (last && failures > 1) show(last, "no connection");
  }
  if (!document.hidden) timer = setTimeout(poll, 1000 * Math.min(MAX_POLL_S, POLL_S * 2 ** failures));
}

if (embedded) show(embedded);
else {
  document.addEventListener("visibilitychange", () => document.hidden || poll());
  window.addEventListener("online", poll);
  poll();
}
