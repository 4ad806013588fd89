// Header and metric charts. Each panel is created once and returns {root, show(fit)}.

const NO_METRICS = new Set(["epoch", "step", "rows", "lr", "seconds", "samples_per_s", "slowest_rank", "skipped", "meetings"]);
const STATUS = { preparing: "preparing", training: "training", finishing: "finishing", done: "finished", stopped: "stopped", failed: "failed" };

/** Say whether the workers ran compiled kernels or the NumPy fallback. */
function describeKernels(statuses) {
  const reported = (statuses || []).filter(Boolean);
  const slow = reported.filter((status) => status.path !== "compiled").length;
  if (!reported.length) return "";
  return slow ? `Kernels: NumPy fallback on ${slow} of ${reported.length} workers` : "Kernels: compiled";
}

/** Name the workers' device, with the memory of the fullest one and the share of time spent waiting for data. */
function describeDevices(workers) {
  const devices = (workers?.devices || []).filter(Boolean).sort((a, b) => b.used_bytes - a.used_bytes);
  if (!devices.length) return "";
  const { name, precision, used_bytes: used, total_bytes: total } = devices[0];
  const sum = (values) => values.reduce((a, b) => a + b, 0);
  const waiting = Math.round((100 * sum(workers.total.data)) / Math.max(sum(Object.values(workers.total).flat()), 1e-9));
  const memory = total ? `, ${(used / 1e9).toFixed(1)} of ${Math.round(total / 1e9)} GB` : "";
  return `Device: ${name} in ${precision}${memory}, waits for data ${waiting} % of the time`;
}

/** The size of the finished model, or until then of the network in training. */
const countParameters = (fit) => (fit.parameters ?? fit.about?.parameters)?.toLocaleString("en");

/** Summarize the task, the network, its size and the kernel path in one line. */
function describeFit(fit) {
  const { name, network, networks, about, kernels } = fit;
  if (!about) return name;
  const { label, classes } = about.data;
  const task = about.data.task ? capitalize(about.data.task) : `${classes.length ? "Classification" : "Regression"} of column “${label}”`;
  const size = `${countParameters(fit)} parameters${networks > 1 ? ` in ${networks} networks` : ""}`;
  return [name !== label && name, task, network !== name && network, size, describeDevices(fit.workers) || describeKernels(kernels)].filter(Boolean).join(" · ");
}

/** The metrics of the saved model, or of the latest epoch while there is none. */
const savedRecord = (fit) => fit.saved || fit.records[fit.records.length - 1] || {};

/** Title, status, progress and headline metrics. */
function headPanel() {
  const root = h("header");
  return {
    root,
    show(fit, connection) {
      const total = fit.epochs * fit.steps_per_epoch;
      const share = fit.status === "done" ? 1 : total ? fit.step / total : 0;
      const place = fit.epochs ? `epoch ${Math.min(fit.epoch + 1, fit.epochs)} of ${fit.epochs}` : fit.phase;
      const saved = savedRecord(fit);
      const figures = [["elapsed", formatDuration(fit.seconds)], ["remaining", fit.status === "training" ? formatDuration(fit.left) : null]];
      if (fit.saved_epoch) figures.unshift(["saved epoch", `${fit.saved_epoch} of ${fit.epoch}`]);
      figures.unshift(...["val_loss", "loss"].filter((name) => name in saved).slice(0, 1).map((name) => [splitTitle(name), formatNumber(saved[name])]));
      root.replaceChildren(
        h("h1", {}, pageTitle()),
        h("span", { class: `status ${fit.status}` }, STATUS[fit.status]),
        h("span", { class: "soft" }, fit.status === "training" ? place : fit.phase || fit.reason),
        connection ? h("span", { class: "status lost" }, connection) : "",
        h("dl", {}, figures.filter(([, value]) => value).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))),
        h("p", { class: "soft" }, describeFit(fit)),
        h("progress", { value: share, max: 1, "aria-label": "progress" }),
      );
    },
  };
}

/** The saved model's metrics beside the baseline's, and the warnings about them. */
function verdictPanel() {
  const root = h("section", { class: "card verdict" });
  const overTime = new LineChart("Loss on later rows", { zero: true, isLinked: false });
  return {
    root,
    show({ verdict }) {
      root.hidden = !verdict;
      if (!verdict) return;
      const names = Object.keys(verdict.metrics);
      const isNamed = (verdict.baseline_name ?? "baseline") !== "baseline";
      const baselineName = isNamed ? capitalize(verdict.baseline_name) : "Baseline that ignores the features";
      const row = (name, values) => h("tr", {}, h("th", { scope: "row" }, name), names.map((each) => h("td", {}, formatNumber(values[each]))));
      const curve = verdict.later_curve ?? [];
      const later = curve.length
        ? [row(`Estimate on later rows, by ${verdict.time_column}`, verdict.later_metrics), row("Baseline on those rows", verdict.later_baseline)]
        : [];
      root.replaceChildren(
        h("h2", {}, capitalize(verdict.summary)),
        h("div", { class: "scroll" }, h("table", {},
          h("thead", {}, h("tr", {}, ["", ...names].map((name) => h("th", { scope: "col" }, title(name))))),
          h("tbody", {}, row(verdict.is_refitted ? "Model of the earlier rows" : "Saved model", verdict.metrics), row(baselineName, verdict.baseline), later))),
        lossNote(names),
        ...verdict.warnings.map((text) => h("p", {}, `${capitalize(text)}.`)),
        overTime.root,
      );
      const x = curve.map((point) => point[0]);
      overTime.show([
        { name: "later rows", kind: "a", x, y: curve.map((point) => point[1]), dots: true, saved: verdict.later_metrics?.loss },
        { name: "baseline", kind: "c", x, y: curve.map((point) => point[2]), dots: true, saved: verdict.later_baseline?.loss },
        { name: verdict.split === "valid" ? "validation rows" : "training rows", kind: "b", x, y: x.map(() => verdict.metrics.loss) },
      ], `days after the training rows, by ${verdict.time_column}`);
    },
  };
}

/** Centered moving average over up to `reach` values on each side. */
function smooth(values, reach) {
  return values.map((value, i) => {
    const near = Math.min(Math.floor(reach), i, values.length - 1 - i); // a symmetric window avoids bias at the ends
    const present = values.slice(i - near, i + near + 1).filter(isNumber);
    return isNumber(value) ? present.reduce((sum, each) => sum + each, 0) / present.length : null;
  });
}

/** Charts of loss, metrics, throughput, learning rate and gradient norm. */
function chartsPanel() {
  const root = h("section", { class: "charts" });
  const chartsByName = new Map();
  const shown = new Set(); // charts used by the selected fit
  const chart = (name, options) => {
    shown.add(name);
    if (!chartsByName.has(name)) {
      chartsByName.set(name, new LineChart(capitalize(title(name)), options));
      root.append(chartsByName.get(name).root);
      chartsByName.get(name).root.append(lossNote(["loss", name]));
    }
    return chartsByName.get(name);
  };
  return {
    root,
    show(fit) {
      shown.clear();
      const per = fit.steps_per_epoch || 1;
      const xTitle = fit.steps_per_epoch ? "epoch" : "step";
      const updates = fit.updates;
      const x = updates.step.map((step) => step / per);
      const epochs = (name) => {
        const present = fit.records.filter((record) => isNumber(record[name]));
        return { x: present.map((record) => record.step / per), y: present.map((record) => record[name]), dots: true, saved: fit.saved?.[name] };
      };
      const saved = fit.saved_epoch ? fit.saved.step / per : null;
      const reach = Math.min(10, updates.step.length / 30);
      chart("loss").show([
        x.length ? { name: "training", kind: "a", x, y: smooth(updates.loss, reach), low: updates.low, high: updates.high, saved: fit.saved?.loss } : { name: "training", kind: "a", ...epochs("loss") },
        { name: "validation", kind: "b", ...epochs("val_loss") },
      ], xTitle, saved);
      const names = new Set(fit.records.flatMap((record) => Object.keys(record).map((name) => name.replace(/^val_/, ""))));
      for (const name of names) {
        if (name === "loss" || NO_METRICS.has(name) || name.endsWith("_s")) continue;
        const lines = [{ name: "training", kind: "a", ...epochs(name) }, { name: "validation", kind: "b", ...epochs(`val_${name}`) }];
        chart(name).show(lines, xTitle, saved);
      }
      const speed = updates.rows.map((rows, i) => rows / updates.seconds[i]);
      chart("samples_per_s", { zero: true }).show([{ name: "", kind: "a", x, y: smooth(speed, reach) }], xTitle);
      chart("learning rate", { zero: true }).show([{ name: "", kind: "a", x, y: updates.lr }], xTitle);
      chart("gradient norm", { zero: true }).show([{ name: "", kind: "a", x, y: smooth(updates.grad_norm, reach) }], xTitle);
      for (const [name, one] of chartsByName) if (!shown.has(name)) one.show([], xTitle);
    },
  };
}
