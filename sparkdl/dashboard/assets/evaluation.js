// Evaluation panels: metrics, lift, thresholds, confusion matrix, calibration, feature importance and worst predictions.

const MAX_HEADER_CHARS = 36; // of all class names together; longer ones are numbered, and the columns show the numbers
const MAX_NARROW_CLASSES = 10; // a larger confusion matrix takes the width of the page

/** Counts by actual class (rows) and predicted class (columns), shaded by row fraction. */
function confusionTable({ classes, confusion, unit = "rows" }) {
  const isNumbered = classes.join("").length > MAX_HEADER_CHARS && classes.some((name) => name.length > 2);
  const breakable = (name) => name.split(/(?<=_)/).map((part) => [part, h("wbr")]);
  const line = (counts, i) => {
    const all = counts.reduce((sum, count) => sum + count, 0);
    return h("tr", {}, h("th", { scope: "row" }, breakable(classes[i])), isNumbered ? h("th", {}, h("b", {}, i + 1)) : "", counts.map((count, j) => {
      const share = all ? count / all : 0;
      const kind = i === j ? "right" : "wrong";
      const text = `${count} of ${all} ${unit} of ${classes[i]} were predicted as ${classes[j]}`;
      return h("td", { class: kind, title: text, style: `--share:${Math.round(100 * Math.sqrt(share))}%` }, count || "");
    }));
  };
  const head = h("tr", {}, h("th", { colspan: isNumbered ? 2 : 1 }, "actual \\ predicted"), classes.map((name, i) => h("th", { scope: "col", title: name }, isNumbered ? h("b", {}, i + 1) : name)));
  return h("table", { class: `confusion${isNumbered ? " numbered" : ""}${classes.length > MAX_NARROW_CLASSES ? " wide" : ""}` }, h("thead", {}, head), h("tbody", {}, confusion.map(line)));
}

/** Plot points [x, y, rows] against the ideal diagonal. */
function squareChart(points, [low, high], xTitle, yTitle, joined) {
  const [size, edge] = [230, 62];
  const at = (value) => ((value - low) / (high - low || 1)) * size;
  const dots = points.map(([x, y, rows]) => s("circle", { class: "a", cx: edge + at(x), cy: size - at(y) + 8, r: joined ? 4 : 2.5, opacity: joined ? 1 : 0.5 },
    s("title", {}, `${xTitle} ${formatNumber(x)}, ${yTitle} ${formatNumber(y)}${rows ? `, ${rows} rows` : ""}`)));
  const scale = ticks(low, high, 4).map((value) => [
    s("line", { class: "grid", x1: edge, x2: edge + size, y1: size - at(value) + 8, y2: size - at(value) + 8 }),
    s("text", { x: edge - 5, y: size - at(value) + 12, "text-anchor": "end" }, formatNumber(value)),
    s("text", { x: edge + at(value), y: size + 22, "text-anchor": "middle" }, formatNumber(value)),
  ]);
  const path = points.map(([x, y], i) => `${i ? "L" : "M"}${edge + at(x)},${size - at(y) + 8}`).join("");
  return s("svg", { class: "square", viewBox: `0 0 ${size + edge + 20} ${size + 44}`, role: "img", "aria-label": `${yTitle} by ${xTitle}` },
    scale, s("line", { class: "ideal", x1: edge, y1: size + 8, x2: edge + size, y2: 8 }),
    joined ? s("path", { class: "line a", d: path }) : "", dots,
    s("text", { x: edge + size / 2, y: size + 38, "text-anchor": "middle" }, xTitle),
    s("text", { transform: `translate(11 ${size / 2 + 8}) rotate(-90)`, "text-anchor": "middle" }, yTitle));
}

function importanceBars({ metric, columns }) {
  const most = Math.max(...columns.map(([, worse]) => worse), 1e-12);
  const row = ([name, worse]) => h("tr", {}, h("th", { scope: "row" }, name),
    h("td", { class: "part" }, h("i", { class: "time", style: `width:${Math.max(0, (75 * worse) / most).toFixed(1)}%` }), formatNumber(worse)));
  return [h("p", { class: "soft" }, `How much ${title(metric)} worsens when the feature is shuffled.`), h("table", { class: "importance" }, h("tbody", {}, columns.map(row)))];
}

/** Rows of [class, intersection over union, the class's color in the masks]. */
function overlapBars(overlaps) {
  const row = ([name, iou, color]) => h("tr", {}, h("th", { scope: "row" }, name),
    h("td", { class: "part" }, h("i", { class: "time", style: `width:${(2 + 73 * iou).toFixed(1)}%;background:${color}` }), formatNumber(iou)));
  return [h("p", { class: "soft" }, "The masks use these colors, and black for unlabeled pixels."), h("table", { class: "importance" }, h("tbody", {}, overlaps.map(row)))];
}

function masksList(examples) {
  const names = ["Image", "Actual mask", "Predicted mask"];
  const pictures = (one) => [one.image, ...one.masks].map((src, i) => (src ? h("img", { src, alt: names[i] }) : ""));
  return h("div", { class: "masks" }, examples.map((one) => h("figure", {}, pictures(one), h("figcaption", { class: "soft" }, (one.key ?? []).map(([name, value]) => h("div", {}, `${name}: ${value}`)), `Pixel accuracy: ${formatNumber(one.accuracy)}`))));
}

function mistakesList(mistakes) {
  if (mistakes[0].masks) return masksList(mistakes);
  const format = (value) => (typeof value === "number" ? formatNumber(value) : String(value));
  const fields = (one) => [...(one.key ?? []), ["Predicted", format(one.predicted)], ["Actual", format(one.actual)], ...(one.sure ? [["Confidence", `${Math.round(100 * one.sure)}%`]] : [])];
  const caption = (one) => fields(one).map(([name, value]) => h("div", {}, h("span", { class: "soft" }, `${name}: `), value));
  if (mistakes[0].image) {
    return h("div", { class: "pictures" }, mistakes.map((one) => h("figure", {}, h("img", { src: one.image, alt: "" }), h("figcaption", {}, caption(one)))));
  }
  const names = Object.keys(mistakes[0].row);
  return h("div", { class: "scroll tall" }, h("table", { class: "rows" },
    h("thead", {}, h("tr", {}, fields(mistakes[0]).map(([name]) => h("th", { scope: "col" }, name)), names.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, mistakes.map((one) => h("tr", {}, fields(one).map(([, value], i) => h("td", { class: i < one.key?.length && "key" }, h("b", {}, value))), names.map((name) => h("td", {}, one.row[name])))))));
}

/** Rows of [metric, value, the baseline's value]. */
function comparisonTable({ comparison, baseline }) {
  const cell = (value) => h("td", {}, isNumber(value) ? formatNumber(value) : "");
  return h("table", { class: "rows" },
    h("thead", {}, h("tr", {}, ["Metric", "Model", baseline].map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, comparison.map(([name, ...values]) => h("tr", {}, h("th", { scope: "row" }, title(name)), values.map(cell)))));
}

/** A small plot of the channels of a recording, on a common scale. */
function recordingPlot(lines) {
  const [low, high] = [Math.min(...lines.flat()), Math.max(...lines.flat())];
  const point = (value, i, line) => `${(160 * i) / (line.length - 1 || 1)},${58 - (56 * (value - low)) / (high - low || 1)}`;
  return s("svg", { viewBox: "0 0 160 60", role: "img", "aria-label": `Values from ${formatNumber(low)} to ${formatNumber(high)}` },
    lines.map((line, i) => s("polyline", { class: `line ${"abc"[i]}`, points: line.map(point).join(" ") })));
}

function examplesPanel() {
  const root = h("section", { class: "card examples" });
  const figure = (one) => h("figure", {}, one.image && h("img", { src: one.image, alt: "Image" }), one.mask && h("img", { src: one.mask, alt: "Mask" }),
    one.lines && recordingPlot(one.lines), one.text && h("div", { class: "soft" }, one.text), h("figcaption", {}, h("b", {}, one.label)));
  return {
    root,
    show({ examples = [] }) {
      root.hidden = !examples.length;
      root.replaceChildren(h("h2", {}, "Inputs and their labels"), h("div", { class: "pictures" }, examples.map(figure)));
    },
  };
}

/** A language model's answers before and after fine-tuning. */
function answersPanel() {
  const root = h("section", { class: "card answers" });
  return {
    root,
    show({ answers = [] }) {
      root.hidden = !answers.length;
      const titles = ["Prompt", "Expected", "Before", "After"].filter((name) => name in (answers[0] || {}));
      root.replaceChildren(h("h2", {}, "Answers before and after fine-tuning"), h("table", { class: "rows" },
        h("thead", {}, h("tr", {}, titles.map((name) => h("th", { scope: "col" }, name)))),
        h("tbody", {}, answers.map((one) => h("tr", {}, titles.map((name) => h("td", {}, one[name])))))));
    },
  };
}

const formatPercent = (share) => (isNumber(share) ? `${Number((100 * share).toPrecision(3))}%` : "–");

/** What acting on the model's decisions would do, in words. */
function describeDecision({ label, threshold, rows, is_weighted, positives, flagged, hits, lift }) {
  const all = is_weighted ? "the rows, by weight," : `the ${rows.toLocaleString("en")} rows`;
  const found = flagged
    ? `flags ${formatPercent(flagged / rows)} of the rows. It is right about ${formatPercent(hits / flagged)} of those (precision), and finds ${formatPercent(hits / positives)} of all “${label}” rows (recall)`
    : "flags no row";
  return [
    `${formatPercent(positives / rows)} of ${all} are “${label}”. At a threshold of ${formatNumber(threshold)}, the model ${found}.`,
    `The 10% of the rows that it ranks highest hold ${formatPercent(lift[9] / 10)} of all “${label}” rows, ${Number(lift[9].toPrecision(2))} times as many as a random choice (lift).`,
  ];
}

/** The metrics on the rows that the report was given and, for a yes-or-no decision, its lift and its thresholds. */
function performancePanel() {
  const root = h("section", { class: "card performance" });
  const liftChart = new LineChart("Lift", { zero: true, isLinked: false, mark: "top 10%" });
  const thresholdChart = new LineChart("Effect of the threshold", { unit: formatPercent, zero: true, isLinked: false, mark: "in use" });
  thresholdChart.yTitle = "Share";
  return {
    root,
    show({ performance }) {
      root.hidden = !performance;
      if (!performance) return;
      const { metrics, decision } = performance;
      const figure = ([name, value]) => h("div", {}, h("dt", {}, title(name)), h("dd", {}, formatNumber(value)));
      const lossLast = Object.entries(metrics).sort(([a], [b]) => (a === "loss") - (b === "loss"));
      root.replaceChildren(h("h2", {}, "Results on the evaluated rows"), h("dl", {}, lossLast.map(figure)));
      if (!decision) return;
      root.append(...describeDecision(decision).map((text) => h("p", {}, text)), h("div", { class: "charts" }, liftChart.root, thresholdChart.root));
      const percents = decision.lift.map((_, i) => i + 1);
      liftChart.show([
        { name: "model", kind: "a", x: percents, y: decision.lift },
        { name: "random choice", kind: "c", x: percents, y: percents.map(() => 1) },
      ], "% of the rows, most probable first", 10);
      const { thresholds: x, hits, flagged, positives, rows } = decision;
      thresholdChart.show([
        { name: "precision", kind: "a", x, y: decision.precision, saved: hits / flagged },
        { name: "recall", kind: "b", x, y: decision.recall, saved: hits / positives },
        { name: "flagged", kind: "c", x, y: decision.share, saved: flagged / rows },
      ], `threshold for “${decision.label}”`, decision.threshold);
    },
  };
}

function evaluationPanel() {
  const root = h("section", { class: "evaluation" });
  const card = (name, ...parts) => h("div", { class: "card" }, h("h2", {}, name), parts);
  return {
    root,
    show(fit) {
      const evaluation = fit.evaluation;
      root.hidden = !evaluation;
      if (!evaluation) return;
      const parts = [];
      if (evaluation.confusion) parts.push(card("Confusion matrix", h("div", { class: "scroll" }, confusionTable(evaluation))));
      if (evaluation.overlaps) parts.push(card("IoU by class", overlapBars(evaluation.overlaps)));
      if (evaluation.calibration) {
        parts.push(card("Calibration", squareChart(evaluation.calibration, [0, 1], "Confidence", "Accuracy", true)));
      }
      if (evaluation.points) {
        const values = evaluation.points.flat();
        const [median, p90] = evaluation.off;
        parts.push(card("Predicted vs. actual", squareChart(evaluation.points, [Math.min(...values), Math.max(...values)], "Actual", "Predicted", false),
          h("p", { class: "soft" }, `Absolute error: median ${formatNumber(median)}, 90th percentile ${formatNumber(p90)}.`)));
      }
      if (evaluation.importance) parts.push(card("Feature importance", importanceBars(evaluation.importance)));
      if (evaluation.mistakes?.length) parts.push(card(evaluation.mistakes_title ?? "Worst predictions", mistakesList(evaluation.mistakes)));
      const plots = (evaluation.plots ?? []).map((plot) => [new LineChart(plot.title), plot]);
      parts.push(...plots.map(([chart]) => chart.root));
      if (evaluation.comparison) parts.push(card("Model and baseline", comparisonTable(evaluation)));
      const scope = evaluation.comparison ? "the end of each history" : `${evaluation.rows.toLocaleString("en")} labeled rows`;
      root.replaceChildren(h("p", { class: "soft" }, `Evaluated on ${scope}.`), ...parts);
      for (const [chart, { lines, x_title }] of plots) chart.show(lines.map((line, i) => ({ kind: "abc"[i], ...line })), x_title);
    },
  };
}
