// The network panel: one row per layer with its inputs, parameters, operations and measured time.

const ROW = 24, LANE = 14;
const formatCount = (value) => (value >= 1e9 ? `${(value / 1e9).toPrecision(3)} G` : value >= 1e6 ? `${(value / 1e6).toPrecision(3)} M` : value >= 1e4 ? `${(value / 1e3).toPrecision(3)} k` : value.toLocaleString("en"));

/** Assign each layer a lane so that edges do not overlap. A lane is freed after its last consumer. */
function lanes(layers) {
  const uses = layers.map(() => 0);
  for (const { inputs } of layers) for (const source of inputs) uses[source] += 1;
  const taken = [], assigned = [];
  layers.forEach(({ inputs }, i) => {
    for (const source of inputs) uses[source] -= 1;
    for (const source of inputs) if (!uses[source] && taken[assigned[source]] === source) taken[assigned[source]] = undefined;
    const before = inputs.find((source) => taken[assigned[source]] === undefined);
    let lane = before === undefined ? taken.indexOf(undefined) : assigned[before];
    if (lane < 0) lane = taken.length;
    assigned[i] = lane;
    taken[lane] = i;
  });
  return assigned;
}

function drawGraph(layers) {
  const lane = lanes(layers);
  const [x, y] = [(i) => 8 + LANE * lane[i], (i) => ROW * (i + 0.5)];
  const edge = (from, to) => {
    const turn = y(to) - ROW * 0.9; // down its own lane, then over to the reader
    return `M${x(from)},${y(from)}V${Math.max(y(from), turn)}C${x(from)},${y(to) - ROW * 0.3} ${x(to)},${y(to) - ROW * 0.6} ${x(to)},${y(to)}`;
  };
  const width = 16 + LANE * Math.max(...lane);
  const edges = layers.flatMap(({ inputs }, i) => inputs.map((source) => s("path", { class: "edge", d: edge(source, i) })));
  const dots = layers.map((layer, i) => s("circle", { class: layer.parameters ? "learns" : "", cx: x(i), cy: y(i), r: layer.parameters ? 4.5 : 3 }));
  return s("svg", { class: "lines", width, height: ROW * layers.length, "aria-hidden": "true" }, edges, dots);
}

function networkPanel() {
  const root = h("section", { class: "card network", id: "network" });
  let drawn = null;
  return {
    root,
    show(fit) {
      const layers = fit.about?.network;
      root.hidden = !layers;
      const key = JSON.stringify([fit.number, fit.layers]);
      if (!layers || key === drawn) return;
      drawn = key;
      const [time, work] = [(layer) => Object.values(fit.layers[layer.path] || {}).reduce((a, b) => a + b, 0), (layer) => layer.work];
      const [times, works] = [time, work].map((of) => layers.reduce((sum, layer) => sum + of(layer), 0));
      const share = (value, total) => (total ? (100 * value) / total : 0);
      const most = Math.max(...layers.map((layer) => Math.max(share(time(layer), times), share(work(layer), works))), 1);
      const bar = (kind, value, total) => h("td", { class: "part" }, h("i", { class: kind, style: `width:${((85 * share(value, total)) / most).toFixed(1)}%` }),
        share(value, total) >= 0.5 ? `${share(value, total).toFixed(0)} %` : "");
      const row = (layer) => h("tr", { title: layer.path },
        h("th", { scope: "row" }, layer.kind.replaceAll("_", " ")),
        h("td", { class: "soft" }, layer.shape.join(" × ")),
        h("td", {}, layer.parameters ? formatCount(layer.parameters) : ""),
        bar("work", work(layer), works),
        times ? bar("time", time(layer), times) : "");
      const heads = ["layer", "output", "parameters", "operations", ...(times ? ["time"] : [])];
      root.replaceChildren(
        h("h2", {}, "Network"),
        h("p", { class: "soft" }, `${fit.about.networks < fit.networks ? `One of ${fit.networks} networks: ` : ""}${fit.about.parameters.toLocaleString("en")} parameters, ${formatCount(works)} operations per sample. ${times ? "Times are sampled from a few steps on one worker." : ""}`),
        h("div", { class: "scroll tall" }, h("div", { class: "drawn" }, drawGraph(layers),
          h("table", {}, h("thead", {}, h("tr", {}, heads.map((name) => h("th", { scope: "col" }, name)))), h("tbody", {}, layers.map(row))))));
    },
  };
}

/** Data summary, hyperparameters and library versions. */
function aboutPanel() {
  const root = h("section", { class: "card about" });
  let drawn = null;
  const list = (pairs) => h("dl", {}, pairs.filter(([, value]) => value).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
  const withSource = ([key, value, source]) => [key, h("span", {}, value, h("span", { class: "soft" }, ` (${source})`))];
  return {
    root,
    show(fit) {
      root.hidden = !fit.about;
      const state = `${fit.number} ${Boolean(fit.resolved)}`;  // the sources arrive with the finished model
      if (!fit.about || drawn === state) return;
      drawn = state;
      const { data, settings, versions } = fit.about;
      const more = (all, shown) => (all > shown.length ? `, … (${all} in total)` : "");
      const describeRows = (all, first) => all.toLocaleString("en") + (all === first ? "" : ` (${first.toLocaleString("en")} in the validated first fit)`);
      const classes = data.classes.map((name, i) => (data.class_rows.length ? `${name}: ${data.class_rows[i].toLocaleString("en")}` : name));
      root.replaceChildren(
        h("h2", {}, "Data"),
        list([
          ["Target", data.label],
          ["Features", data.features.join(", ") + more(data.features_in_all, data.features)],
          ["Training rows", describeRows(fit.training_rows ?? data.training_rows, data.training_rows)],
          ["Validation rows", data.validation_rows.toLocaleString("en")],
          ["Class counts", classes.join(", ") + more(data.classes_in_all, data.classes)],
          ["Invalid rows", data.refused],
        ]),
        h("details", {}, h("summary", {}, "Hyperparameters"), list(fit.resolved?.map(withSource) ?? Object.entries(settings))),
        h("details", {}, h("summary", {}, "Versions"), list(Object.entries(versions))));
    },
  };
}
