// Worker panels: time breakdown per worker, utilization timeline, diagnostics and logged warnings.

const KINDS = ["compute", "data", "communication", "waiting"];
const FEW = 16; // with more workers, only the busiest are listed at first
const bytes = (value) => (value >= 1e9 ? `${(value / 1e9).toFixed(1)} GB` : value >= 1e5 ? `${(value / 1e6).toFixed(value < 1e7 ? 1 : 0)} MB` : `${Math.round(value / 1e3)} kB`);

const describeRankDevice = (device) => (device ? `, ${device.address ? `GPU ${device.address}` : device.name}${device.used_bytes ? ` (${bytes(device.used_bytes)})` : ""}` : "");

/** Return {rank, busy seconds} for all workers, busiest first. */
function byWork(spent) {
  return spent.data.map((seconds, rank) => ({ rank, busy: seconds + spent.compute[rank] })).sort((a, b) => b.busy - a.busy);
}

function workersPanel() {
  let [span, all, shown] = ["recent", false, null];
  const again = () => panel.show(shown);
  const choice = (name, text) => h("button", { type: "button", "aria-pressed": String(span === name), click: () => { span = name; again(); } }, text);
  const root = h("section", { class: "card workers", id: "workers" });
  const map = h("canvas", { role: "img" });

  function row(workers, spent, rank, scale, mark) {
    const seconds = Object.fromEntries(KINDS.map((kind) => [kind, spent[kind][rank]]));
    const text = KINDS.map((kind) => `${kind} ${formatDuration(seconds[kind])}`).join(", ");
    const parts = KINDS.map((kind) => h("i", { class: kind, style: `width:${((100 * seconds[kind]) / scale).toFixed(2)}%` }));
    return h("tr", { class: mark ? "slowest" : "", title: text },
      h("th", { scope: "row" }, String(rank), mark ? h("span", { class: "flag" }, "slowest") : ""),
      h("td", { class: "place" }, workers.places[rank], describeRankDevice(workers.devices?.[rank])),
      h("td", { class: "spent" }, h("div", { class: "stack", role: "img", "aria-label": text }, parts)),
      h("td", {}, formatNumber(Number((workers.cpu[rank] / workers.recent_s).toFixed(2)))),
      h("td", {}, workers.memory[rank] ? bytes(workers.memory[rank]) : "–"),
      h("td", {}, workers.sent_per_s[rank] ? `${bytes(workers.sent_per_s[rank])}/s` : "–"));
  }

  /** Draw the utilization heat map: one row per worker, one column per interval. */
  function drawMap(course) {
    const columns = Math.max(...course.map((line) => line.length));
    const tall = Math.max(1, Math.min(14, Math.floor(280 / course.length)));
    [map.width, map.height] = [columns, course.length];
    map.style.height = `${tall * course.length}px`;
    const pixels = new ImageData(columns, course.length);
    const [from, to] = ["--wait", "--busy"].map((name) => getComputedStyle(root).getPropertyValue(name).trim().split(" ").map(Number));
    course.forEach((line, y) => [...line].forEach((digit, x) => {
      const share = (Number(digit) / 9) ** 1.5;
      pixels.data.set([...from.map((value, i) => value + (to[i] - value) * share), 255], 4 * (y * columns + x));
    }));
    map.getContext("2d").putImageData(pixels, 0, 0);
    map.setAttribute("aria-label", "worker utilization over time");
  }

  const panel = {
    root,
    show(fit) {
      shown = fit;
      const workers = fit.workers;
      root.hidden = !workers || workers.places.length < 2;
      if (root.hidden) return;
      const spent = workers[span];
      const order = byWork(spent);
      const scale = Math.max(...spent.data.map((_, rank) => KINDS.reduce((sum, kind) => sum + spent[kind][rank], 0)), 1e-9);
      const usual = order[order.length >> 1].busy;
      const slowest = workers.steady && order[0].busy > 1.2 * usual ? order[0].rank : -1;
      const many = order.length > FEW;
      const ranks = many && !all ? order.slice(0, FEW / 2).map(({ rank }) => rank) : order.map(({ rank }) => rank).sort((a, b) => a - b);
      const table = h("table", {},
        h("thead", {}, h("tr", {}, ["worker", "host", "time", "cores", "memory", "sent"].map((name) => h("th", { scope: "col" }, name)))),
        h("tbody", {}, ranks.map((rank) => row(workers, spent, rank, scale, rank === slowest))));
      const more = many ? h("button", { type: "button", click: () => { all = !all; again(); } }, all ? "show the busiest" : `show all ${order.length}`) : "";
      root.replaceChildren(
        h("h2", {}, "Workers"),
        h("div", { class: "choice" }, choice("recent", `last ${Math.round(workers.recent_s)} s`), choice("total", "whole run")),
        h("div", { class: "legend" }, KINDS.map((kind) => h("span", {}, h("i", { class: kind }), kind))),
        h("div", { class: "scroll" }, table), more);
      if (workers.course[0]?.length > 2) {
        const times = workers.course_times;
        root.append(h("h3", {}, "Utilization over time (one row per worker)"), map,
          h("div", { class: "ends soft" }, h("span", {}, `${formatDuration(times[0])} after the start`), h("span", {}, formatDuration(times[times.length - 1]))));
        drawMap(workers.course);
      }
    },
  };
  return panel;
}

/** Performance diagnostics, such as stragglers. */
function diagnosticsPanel() {
  const root = h("section", { class: "remarks", "aria-live": "polite" });
  return {
    root,
    show(fit) {
      root.hidden = !fit.remarks.length;
      root.replaceChildren(...fit.remarks.map((remark) => h("a", { href: `#${remark.about}` }, remark.text)));
    },
  };
}

function messagesPanel() {
  const root = h("section", { class: "card messages" });
  return {
    root,
    show(fit) {
      root.hidden = !fit.messages.length;
      const line = ([when, level, text]) => h("li", { class: level }, h("time", {}, new Date(1000 * when).toLocaleTimeString()), text);
      root.replaceChildren(h("h2", {}, "Warnings"), h("ul", {}, fit.messages.map(line)));
    },
  };
}
