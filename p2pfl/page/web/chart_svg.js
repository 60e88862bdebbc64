// Exports the displayed chart as SVG, with the same data, scales and ticks, in colors for a white background.

import { DASHES, printColor } from "./colors.js";
import { svgElement } from "./save.js";

const TITLE_HEIGHT = 44; // height of the title area, in CSS pixels
const ROW_HEIGHT = 18; // height of a legend row, in CSS pixels
const FONT = "system-ui, sans-serif";

/** Return an SVG element with a white background, the children, and a title that starts at x = `left`. */
export function createSheet(title, left, width, height, ...children) {
  return svgElement(
    "svg",
    { xmlns: "http://www.w3.org/2000/svg", width, height, viewBox: `0 0 ${width} ${height}`, "font-family": FONT },
    svgElement("title", {}, title),
    svgElement("rect", { width, height, fill: printColor("--back") }),
    createText(left, 24, title, { "font-size": 15, "font-weight": 600, fill: printColor("--ink") }),
    ...children,
  );
}

/** Return an SVG text element. `attributes` override the default color and font size. */
export function createText(left, top, content, attributes = {}) {
  return svgElement("text", { x: left, y: top, fill: printColor("--soft"), "font-size": 12, ...attributes }, content);
}

/**
 * Return a chart as an SVG element.
 *
 * @param {uPlot} plot The displayed plot, which provides the size and the scales.
 * @param {[number, string][][]} ticks Ticks of the x and y axes, as displayed.
 * @param {object} chart The props of `Chart`, with only the visible series.
 */
export function chartToSvg(plot, [xTicks, yTicks], { title, x, y, lines, baselines, markers, bars, spanGaps }) {
  const ratio = devicePixelRatio;
  const area = Object.fromEntries(Object.entries(plot.bbox).map(([side, length]) => [side, length / ratio]));
  const toX = (value) => area.left + plot.valToPos(value, "x");
  const toY = (value) => TITLE_HEIGHT + area.top + plot.valToPos(value, "y");
  const bottom = TITLE_HEIGHT + area.top + area.height;
  const { min, max } = plot.scales.x;
  const visible = x.values.flatMap((value, index) => (value >= min && value <= max ? [index] : []));
  const from = Math.max(0, (visible[0] ?? 0) - 1); // one extra point per side, so that lines reach the edges
  const to = Math.min(x.values.length - 1, (visible.at(-1) ?? 0) + 1);

  const marks = (bars ? lines.toReversed() : lines).flatMap((line) => {
    const points = [];
    for (let index = from; index <= to; index++) {
      const value = line.values[index];
      const isValid = value != null && !(y.log && value <= 0);
      points.push(isValid ? [toX(x.values[index]), toY(value)] : null);
    }
    if (bars) return createBars(points, area.width / Math.max(1, visible.length), toY(0), printColor(line.color));
    const elements = [svgElement("path", { d: pathData(points, spanGaps), fill: "none", ...strokeAttributes(line) })];
    if (visible.length === 1 && points.some(Boolean)) {
      const [left, top] = points.find(Boolean);
      const fill = printColor(line.color);
      elements.push(svgElement("circle", { cx: roundLength(left), cy: roundLength(top), r: 3, fill }));
    }
    const lower = lines[line.fillTo];
    if (lower) elements.unshift(createBand(points, lower, { x, toX, toY, from }, printColor(line.color)));
    return elements;
  });
  marks.push(
    ...baselines.map((level) =>
      svgElement("line", {
        x1: area.left,
        x2: area.left + area.width,
        y1: toY(level.value),
        y2: toY(level.value),
        ...strokeAttributes(level),
      }),
    ),
    ...markers.map((marker) => {
      const d = marker.values.map((value) => `M${roundLength(toX(value))} ${bottom}v${-area.height}`).join("");
      return svgElement("path", { d, ...strokeAttributes(marker) });
    }),
  );

  const axes = [
    ...yTicks.flatMap(([value, label]) => [
      svgElement("line", {
        x1: area.left,
        x2: area.left + area.width,
        y1: toY(value),
        y2: toY(value),
        stroke: printColor("--line"),
      }),
      createText(area.left - 8, toY(value) + 4, label, { "text-anchor": "end" }),
    ]),
    ...xTicks.map(([value, label]) => createText(toX(value), bottom + 18, label, { "text-anchor": "middle" })),
    createText(area.left + area.width / 2, bottom + 36, x.label, { "text-anchor": "middle" }),
  ];

  const entries = [...lines, ...baselines, ...markers];
  const { items, rows } = layoutLegend(entries, bars, area.left, bottom + 56, plot.width - 12);
  const clipRect = { x: area.left, y: TITLE_HEIGHT + area.top - 2, width: area.width, height: area.height + 4 };
  return createSheet(
    title,
    area.left,
    plot.width,
    bottom + 56 + rows * ROW_HEIGHT,
    svgElement("clipPath", { id: "area" }, svgElement("rect", clipRect)),
    ...axes,
    svgElement("g", { "clip-path": "url(#area)" }, ...marks),
    ...items,
  );
}

const roundLength = (length) => Number(length.toFixed(2));

function strokeAttributes({ color, dash = "solid", width = 2 }) {
  return { stroke: printColor(color), "stroke-width": width, "stroke-dasharray": DASHES[dash].join(" ") || null };
}

/** Return SVG path data for a line through the points. A null point breaks the line unless `spanGaps` is set. */
function pathData(points, spanGaps) {
  let open = false;
  let d = "";
  for (const point of points) {
    if (point) d += `${open ? "L" : "M"}${roundLength(point[0])} ${roundLength(point[1])}`;
    open = point ? true : open && spanGaps;
  }
  return d;
}

/** Return an SVG path that shades the area between two series. */
function createBand(points, other, { x, toX, toY, from }, fill) {
  const pairs = points.flatMap((point, index) => {
    const value = other.values[from + index];
    return point && value != null ? [[point, [toX(x.values[from + index]), toY(value)]]] : [];
  });
  const outline = [...pairs.map(([upper]) => upper), ...pairs.map(([, lower]) => lower).reverse()];
  return svgElement("path", { d: outline.length ? `${pathData(outline, true)}Z` : "", fill, "fill-opacity": 0.15 });
}

function createBars(points, column, bottom, fill) {
  const width = Math.min(60, Math.max(1, 0.8 * column));
  return points.filter(Boolean).map(([left, top]) =>
    svgElement("rect", {
      x: roundLength(left - width / 2),
      y: roundLength(top),
      width: roundLength(width),
      height: roundLength(Math.max(0, bottom - top)),
      fill,
    }),
  );
}

/** Return the SVG elements of a legend, wrapped into rows, and the number of rows. */
export function layoutLegend(lines, bars, left, top, right) {
  const context = new OffscreenCanvas(1, 1).getContext("2d");
  context.font = `12px ${FONT}`;
  const items = [];
  let [x, rows] = [left, 1];
  for (const line of lines) {
    const width = 28 + context.measureText(line.label).width + 18;
    if (x > left && x + width > right) [x, rows] = [left, rows + 1];
    const middle = top + (rows - 1) * ROW_HEIGHT;
    items.push(
      bars
        ? svgElement("rect", { x: x + 5, y: middle - 5, width: 12, height: 10, fill: printColor(line.color) })
        : svgElement("line", { x1: x, x2: x + 22, y1: middle, y2: middle, ...strokeAttributes(line) }),
      createText(x + 28, middle + 4, line.label, { fill: printColor("--ink") }),
    );
    x += width;
  }
  return { items, rows };
}
