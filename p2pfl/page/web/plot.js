// Builds the uPlot data and options for a chart: scales, axes, series and colors.

import { DASHES, themeColor } from "./colors.js";

export const HEIGHT = 230; // CSS pixels
const MAX_MARKERS = 20; // series with more points are drawn without markers
const MIN_DRAG = 8; // in CSS pixels; a shorter drag counts as a click and does not zoom

/** Return the data arrays that uPlot expects, from the props of `Chart`. */
export function plotData({ x, lines, bars }) {
  return [x.values, ...inDrawingOrder(lines, bars).map((line) => line.values)];
}

/** Return the series in drawing order. For stacked bars, the tallest comes first so that it is behind the others. */
const inDrawingOrder = (lines, bars) => (bars ? lines.toReversed() : lines);

/** Return the {min, max} range of the x axis when the chart is not zoomed. */
export function fullRange({ values, end }, bars) {
  const [first, last] = [values[0], Math.max(values.at(-1), end ?? 0)];
  const padding = bars ? (last - first) / (2 * Math.max(1, values.length - 1)) || 0.5 : first === last ? 0.5 : 0;
  return { min: first - padding, max: last + padding };
}

/**
 * Return the uPlot options for a chart.
 *
 * @param {{current: object}} propsRef Reference to the latest props of `Chart`.
 * @param {{current: number[]|null}} zoomRef Reference to the zoomed x range, or to null.
 * @param {[number, string][][]} axisTicks Output array that receives the ticks of the x and y axes.
 * @param {HTMLElement} container Element that contains the plot.
 * @param {(index: number|null) => void} setCursorIndex Called with the index of the point under the cursor.
 * @param {(range: number[]|null) => void} setZoom Called with the selected x range, or with null to reset the zoom.
 */
export function plotOptions(propsRef, zoomRef, axisTicks, container, setCursorIndex, setZoom) {
  const { lines, y, bars, spanGaps } = propsRef.current;
  const axis = { stroke: () => themeColor("--soft"), font: "12px system-ui, sans-serif", ticks: { show: false } };
  const xLabel = { label: propsRef.current.x.label, labelFont: axis.font, labelSize: 20 };
  const grid = { stroke: () => themeColor("--line"), width: 1 };
  const recordTicks = (axis, formatLabels) => (_, splits) => {
    const texts = formatLabels(splits);
    axisTicks[axis] = splits.flatMap((value, index) => (texts[index] ? [[value, texts[index]]] : []));
    return texts;
  };
  const playbackShade = document.createElement("div");
  playbackShade.className = "later";
  playbackShade.hidden = true;
  return {
    width: container.clientWidth,
    height: HEIGHT,
    padding: [8, 22, 0, 0], // the last x tick label extends past the plot
    legend: { show: false },
    cursor: {
      y: false,
      points: { show: !bars },
      drag: { x: true, y: false, setScale: false },
      bind: { dblclick: () => () => setZoom(null) },
    },
    scales: {
      x: { time: false, auto: false },
      y: { distr: y.log ? 3 : 1, range: (_, min, max) => yRange(propsRef.current, min, max, zoomRef.current) },
    },
    axes: [
      {
        ...axis,
        ...xLabel,
        grid: { show: false },
        size: 24,
        values: recordTicks(0, (splits) => splits.map(formatInteger)),
      },
      {
        ...axis,
        grid,
        size: (_, texts) => 14 + 7 * Math.max(3, ...(texts ?? []).map((text) => text.length)),
        values: recordTicks(1, (splits) => formatTicks(splits, y)),
        ...(y.log && { splits: (_, axis, min, max) => logTicks(min, max), filter: (_, splits) => splits }),
      },
    ],
    series: [
      {},
      ...inDrawingOrder(lines, bars).map((line) => ({
        stroke: () => themeColor(line.color),
        width: bars ? 0 : (line.width ?? 2),
        dash: DASHES[line.dash ?? "solid"],
        spanGaps,
        points: {
          size: 5,
          fill: () => themeColor("--back"),
          show: (_, index, from, to) => Boolean(line.hasMarkers) || to - from < MAX_MARKERS,
        },
        ...(bars && {
          fill: () => themeColor(line.color),
          paths: uPlot.paths.bars({ size: [0.8, 60] }),
          points: { show: false },
        }),
      })),
    ],
    bands: lines.flatMap((line, index) =>
      line.fillTo == null
        ? []
        : [{ series: [index + 1, line.fillTo + 1], fill: () => translucent(themeColor(line.color)) }],
    ),
    hooks: {
      init: [(plot) => plot.over.append(playbackShade)],
      draw: [(plot) => drawReferenceLines(plot, propsRef.current)],
      setCursor: [(plot) => setCursorIndex(plot.cursor.left >= 0 ? (plot.cursor.idx ?? null) : null)],
      setSelect: [
        (plot) => {
          const { left, width } = plot.select;
          if (width >= MIN_DRAG) setZoom([plot.posToVal(left, "x"), plot.posToVal(left + width, "x")]);
          if (width) plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
        },
      ],
    },
  };
}

const formatInteger = (value) => (Number.isInteger(value) ? value.toLocaleString("en") : "");

/** Format the tick labels of the y axis. Percentages have a decimal place only if some tick needs one. */
function formatTicks(splits, y) {
  if (!y.isFraction) return splits.map((value) => (value == null ? "" : y.format(value)));
  const digits = splits.some((value) => Math.abs(100 * value - Math.round(100 * value)) > 1e-6) ? 1 : 0;
  return splits.map((value) => (value == null ? "" : `${(100 * value).toFixed(digits)} %`));
}

/** Return the [min, max] range of the y axis, rounded so that it rarely changes as new values arrive. */
function yRange({ y, baselines = [], bars }, min, max, zoom) {
  if (min == null) [min, max] = y.log ? [0.1, 1] : [0, 1];
  if (y.log) return [10 ** Math.floor(Math.log10(min)), 10 ** Math.ceil(Math.log10(max * 1.0001))];
  if (zoom && !bars) {
    const [from, to] = uPlot.rangeNum(min, max, 0.1, true);
    return [from, y.isFraction ? Math.min(1, to) : to];
  }
  const heights = baselines.map((level) => level.value);
  [min, max] = [Math.min(min, ...heights), Math.max(max, ...heights)];
  if (!y.isFraction) return [Math.min(0, min), max > 0 ? max * 1.08 : 1];
  return [Math.max(0, Math.floor(10 * min - 0.2) / 10), Math.min(1, Math.ceil(10 * max + 0.2) / 10)];
}

/** Return at most seven powers of ten as the ticks of a logarithmic axis. */
function logTicks(min, max) {
  const [from, to] = [Math.round(Math.log10(min)), Math.round(Math.log10(max))];
  const step = Math.ceil((to - from) / 6);
  return Array.from({ length: Math.floor((to - from) / step) + 1 }, (_, index) => 10 ** (from + index * step));
}

function drawReferenceLines(plot, { baselines = [], markers = [] }) {
  const { ctx, bbox, pxRatio = devicePixelRatio } = plot;
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  ctx.lineWidth = 1.5 * pxRatio;
  const stroke = ({ color, dash }, from, to) => {
    ctx.strokeStyle = themeColor(color);
    ctx.setLineDash(DASHES[dash].map((length) => length * pxRatio));
    ctx.beginPath();
    ctx.moveTo(...from);
    ctx.lineTo(...to);
    ctx.stroke();
  };
  for (const level of baselines) {
    const top = plot.valToPos(level.value, "y", true);
    stroke(level, [bbox.left, top], [bbox.left + bbox.width, top]);
  }
  for (const marker of markers) {
    for (const left of marker.values.map((value) => plot.valToPos(value, "x", true))) {
      stroke(marker, [left, bbox.top], [left, bbox.top + bbox.height]);
    }
  }
  ctx.restore();
}

function translucent(solid) {
  return solid.replace(/^rgb\((.*)\)$/, "rgba($1, 0.15)");
}
