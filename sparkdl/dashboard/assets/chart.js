// Line charts. They share the x axis, so hovering over one shows a cursor in all that are linked.

const MARGIN = { left: 64, right: 12, top: 16, bottom: 38 };
const charts = new Set();
let pointed = null; // the value of x under the pointer

function pointAt(x) {
  pointed = x;
  for (const chart of charts) chart.drawPointer();
}

/** Round values that cover low..high in about `count` steps. */
function ticks(low, high, count) {
  const raw = (high - low) / count || 1;
  const power = 10 ** Math.floor(Math.log10(raw));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((size) => size >= raw * 0.999);
  const items = [];
  for (let i = Math.ceil(low / step - 1e-6); i * step <= high + step * 1e-6; i++) items.push(Number((i * step).toPrecision(12)));
  return items;
}

/** A chart of series {name, kind (CSS class), x, y}, with an optional band from `low` to `high`. */
class LineChart {
  constructor(label, { unit = formatNumber, zero = false, height = 212, isLinked = true, mark = "saved" } = {}) {
    Object.assign(this, { label, unit, zero, height, isLinked, mark, lines: [], xTitle: "", yTitle: label, saved: null });
    this.drawing = s("svg", { role: "img", pointermove: (e) => isLinked && this.moved(e), pointerleave: () => pointAt(null) });
    this.legend = h("div", { class: "legend" });
    this.root = h("figure", { class: "chart" }, h("figcaption", {}, h("b", {}, label), this.legend), this.drawing);
    // Redraw in the next frame to avoid a ResizeObserver loop error.
    new ResizeObserver(() => requestAnimationFrame(() => this.root.clientWidth !== this.width && this.draw())).observe(this.root);
    if (isLinked) charts.add(this);
  }

  /** `saved` is the x of the saved model, which is marked, or null. */
  show(lines, xTitle, saved = null) {
    this.saved = saved;
    this.lines = lines.filter((line) => line.y.some(isNumber));
    this.xTitle = xTitle;
    this.root.hidden = !this.lines.length;
    this.draw();
  }

  draw() {
    const width = (this.width = this.root.clientWidth);
    if (!width || !this.lines.length) return;
    const { left, right, top, bottom } = MARGIN;
    const xs = this.lines.flatMap((line) => line.x);
    const ys = this.lines.flatMap((line) => line.y.filter(isNumber));
    const [x0, x1] = [Math.min(...xs, Infinity), Math.max(...xs)];
    let [y0, y1] = this.isLinked ? robustRange(ys) : [Math.min(...ys), Math.max(...ys)];
    if (this.zero) y0 = 0;
    if (y0 === y1) [y0, y1] = [y0 - (Math.abs(y0) || 1) * 0.1, y1 + (Math.abs(y1) || 1) * 0.1];
    const marks = ticks(y0, y1, 4);
    const step = marks.length > 1 ? marks[1] - marks[0] : y1 - y0;
    [y0, y1] = [Math.floor(y0 / step + 1e-6) * step, Math.ceil(y1 / step - 1e-6) * step];
    this.x = (value) => left + ((value - x0) / (x1 - x0 || 1)) * (width - left - right);
    this.y = (value) => top + (1 - (Math.min(Math.max(value, y0), y1) - y0) / (y1 - y0)) * (this.height - top - bottom);
    this.from = (pixel) => x0 + ((pixel - left) / (width - left - right)) * (x1 - x0);
    const grid = ticks(y0, y1, 4).map((value) => [
      s("line", { class: "grid", x1: left, x2: width - right, y1: this.y(value), y2: this.y(value) }),
      s("text", { x: left - 6, y: this.y(value) + 4, "text-anchor": "end" }, this.unit(value)),
    ]);
    const xLabels = ticks(x0, x1, Math.min(8, width / 90)).map((value) =>
      s("text", { x: this.x(value), y: this.height - bottom + 17, "text-anchor": "middle" }, formatNumber(value)),
    );
    const axisTitles = [
      s("text", { class: "axis", x: (left + width - right) / 2, y: this.height - 4, "text-anchor": "middle" }, this.xTitle),
      s("text", { class: "axis", transform: `translate(11 ${(top + this.height - bottom) / 2}) rotate(-90)`, "text-anchor": "middle" }, this.yTitle),
    ];
    const mark = this.saved !== null && this.saved >= x0 && this.saved <= x1 ? this.drawSaved(width) : [];
    this.pointer = s("g", { class: "pointer" });
    this.drawing.setAttribute("viewBox", `0 0 ${width} ${this.height}`);
    this.drawing.setAttribute("aria-label", `${this.yTitle} over ${this.xTitle}`);
    this.drawing.replaceChildren(...grid.flat(), ...xLabels, ...axisTitles, ...mark, ...this.lines.flatMap((line) => this.drawLine(line)), this.pointer);
    this.drawPointer();
  }

  drawSaved(width) {
    const x = this.x(this.saved);
    return [
      s("line", { class: "saved", x1: x, x2: x, y1: MARGIN.top - 3, y2: this.height - MARGIN.bottom }),
      s("text", { class: "saved", x, y: MARGIN.top - 6, "text-anchor": x > width - 40 ? "end" : "middle" }, this.mark),
    ];
  }

  drawLine({ kind, x, y, low, high, dots }) {
    const at = x.map((value, i) => (isNumber(y[i]) ? `${this.x(value).toFixed(1)},${this.y(y[i]).toFixed(1)}` : null));
    const path = at.map((point, i) => (point ? `${at[i - 1] ? "L" : "M"}${point}` : "")).join("");
    const items = [s("path", { class: `line ${kind}`, d: path })];
    if (low) {
      const present = x.map((_, i) => i).filter((i) => isNumber(low[i]) && isNumber(high[i]));
      const edge = (ends, order) => order.map((i) => `${this.x(x[i]).toFixed(1)},${this.y(ends[i]).toFixed(1)}`);
      const points = [...edge(high, present), ...edge(low, [...present].reverse())].join(" ");
      items.unshift(s("polygon", { class: `band ${kind}`, points }));
    }
    if (dots && x.length <= 60) {
      items.push(...at.filter(Boolean).map((point) => s("circle", { class: `dot ${kind}`, r: 3, cx: point.split(",")[0], cy: point.split(",")[1] })));
    }
    return items;
  }

  moved(event) {
    const box = this.drawing.getBoundingClientRect();
    pointAt(this.from(((event.clientX - box.left) / box.width) * this.root.clientWidth));
  }

  /** Show the hovered values (or else the saved or the latest ones) in the legend, and mark them in the chart. */
  drawPointer() {
    if (!this.pointer) return;
    const hovered = this.isLinked ? pointed : null;
    const items = this.lines.map((line) => {
      const at = hovered ?? this.saved;
      const i = at === null ? line.y.findLastIndex(isNumber) : nearest(line.x, at);
      return { ...line, at: line.x[i], value: (hovered === null ? line.saved : null) ?? line.y[i] };
    });
    const shown = (line) => [h("i", { class: line.kind }), `${line.name} `, h("b", {}, this.unit(line.value))];
    const labeled = items.length > 6 ? items.filter((line) => line.kind !== "other") : items;
    this.legend.replaceChildren(...labeled.map((line) => h("span", {}, shown(line))));
    this.pointer.replaceChildren();
    if (hovered === null) return;
    const x = this.x(items[0].at);
    const where = `${this.xTitle} ${formatNumber(items[0].at)}`;
    this.pointer.append(s("line", { x1: x, x2: x, y1: MARGIN.top, y2: this.height - MARGIN.bottom }));
    for (const line of items.filter((each) => isNumber(each.value))) {
      this.pointer.append(s("circle", { class: line.kind, cx: this.x(line.at), cy: this.y(line.value), r: 4 }));
    }
    this.legend.prepend(h("span", { class: "soft" }, where));
  }
}

/** Return the y range without high outliers, so that a huge initial loss does not flatten the curve. */
function robustRange(values) {
  const sorted = Float64Array.from(values).sort();
  const [low, high] = [sorted[0], sorted[sorted.length - 1]];
  const usual = sorted[Math.floor(sorted.length * 0.98)];
  return [low, high - low > 4 * (usual - low) && usual > low ? usual : high];
}

/** Return the index of the value closest to x in a sorted array. */
function nearest(values, x) {
  let [low, high] = [0, values.length - 1];
  while (high - low > 1) {
    const middle = (low + high) >> 1;
    if (values[middle] < x) low = middle;
    else high = middle;
  }
  return Math.abs(values[low] - x) <= Math.abs(values[high] - x) ? low : high;
}
