// Comparison of fits: loss curves, final metrics and the hyperparameters that differ.

const MAX_DIFFERENCES = 6;

/** The settings whose values differ between fits. */
function differing(fits) {
  const all = fits.map((fit) => fit.about?.settings || {});
  const named = new Set(all.flatMap(Object.keys).filter((key) => !key.endsWith(".kind")));
  return [...named].filter((key) => new Set(all.map((settings) => settings[key])).size > 1);
}

/** Compare by validation loss if every fit has one, otherwise by training loss. */
const comparisonMetric = (fits) => (fits.every((fit) => fit.records.some((record) => isNumber(record.val_loss))) ? "val_loss" : "loss");

const nameWithNetwork = (fit) => (fit.network && fit.network !== fit.name ? `${fit.name} (${fit.network})` : fit.name);

/** Return the fit's name and network, with its number appended if another fit has the same ones. */
function displayName(fit, fits) {
  const name = nameWithNetwork(fit);
  return fits.filter((each) => nameWithNetwork(each) === name).length > 1 ? `${name} ${fit.number}` : name;
}

/** The tables and notes of `sparkdl report`. The first row of a table is its header. */
function testSetPanel() {
  const root = h("section", { class: "card verdict test-set" });
  const table = ([name, [head, ...rows]]) => [h("h2", {}, name), h("div", { class: "scroll tall" }, h("table", {},
    h("thead", {}, h("tr", {}, head.map((cell) => h("th", { scope: "col" }, cell)))),
    h("tbody", {}, rows.map(([first, ...cells]) => h("tr", {}, h("th", { scope: "row" }, first), cells.map((cell) => h("td", {}, cell)))))))];
  return {
    root,
    show(_, __, { comparison }) {
      root.hidden = !comparison;
      if (comparison) root.replaceChildren(...comparison.notes.map((text) => h("p", {}, text)), ...comparison.tables.flatMap(table));
    },
  };
}

/** `choose` is called with the number of the fit that the user selects. */
function comparePanel(choose) {
  const root = h("section", { class: "card compare" });
  const chart = new LineChart("", { height: 230 });
  return {
    root,
    show(chosen, _, data) {
      const fits = [...data.fits].sort((a, b) => a.number - b.number);
      root.hidden = fits.length < 2;
      if (root.hidden) return;
      const name = comparisonMetric(fits);
      const keys = (data.differing || differing(fits)).slice(0, MAX_DIFFERENCES);
      const metrics = [...new Set(fits.flatMap((fit) => Object.keys(savedRecord(fit))))]
        .filter((metric) => !NO_METRICS.has(metric) && !metric.endsWith("_s")).slice(0, 8);
      const lines = fits.map((fit) => {
        const present = fit.records.filter((record) => isNumber(record[name]));
        return { name: displayName(fit, fits), kind: fit === chosen ? "a" : "other", x: present.map((record) => record.epoch), y: present.map((record) => record[name]), saved: fit.saved?.[name] };
      });
      const row = (fit) => h("tr", { class: fit === chosen ? "chosen" : "" },
        h("th", { scope: "row" }, h("button", { type: "button", "aria-pressed": String(fit === chosen), click: () => choose(fit.number) }, displayName(fit, fits))),
        h("td", {}, STATUS[fit.status]), h("td", {}, formatDuration(fit.seconds)), h("td", {}, countParameters(fit) ?? "–"),
        metrics.map((metric) => h("td", {}, formatNumber(savedRecord(fit)[metric]))),
        keys.map((key) => h("td", {}, fit.about?.settings[key] ?? "–")));
      const heads = ["", "", "time", "parameters", ...metrics.map(splitTitle), ...keys];
      root.replaceChildren(h("h2", {}, `Comparison of ${fits.length} fits: ${splitTitle(name)}`), chart.root,
        h("div", { class: "scroll tall" }, h("table", {}, h("thead", {}, h("tr", {}, heads.map((head) => h("th", { scope: "col" }, head)))), h("tbody", {}, fits.map(row)))));
      chart.yTitle = capitalize(splitTitle(name));
      chart.show([...lines.filter((line) => line.kind !== "a"), ...lines.filter((line) => line.kind === "a")], "epoch");
    },
  };
}
