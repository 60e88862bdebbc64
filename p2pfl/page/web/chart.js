// A uPlot line or stacked bar chart with cursor values, zoom, keyboard control, a text alternative and file export.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./lib/preact.js";
import { chartToSvg } from "./chart_svg.js";
import { DASHES, onThemeChange } from "./colors.js";
import { fullRange, HEIGHT, plotData, plotOptions } from "./plot.js";
import { SaveButtons } from "./save.js";

const MAX_ROWS = 200; // maximum number of rows in the table view

/**
 * A line chart or stacked bar chart with a legend, export buttons and a table view.
 *
 * @param {string} title Title of the chart.
 * @param {string} [description] Sentence shown below the title.
 * @param {string} file Name of exported files, without an extension.
 * @param {{label: string, values: number[], end?: number}} x The x axis. `values` are ascending, and `end` extends the
 *   axis to leave room for future values.
 * @param {{format: (value: number) => string, isFraction?: boolean, log?: boolean}} y The y axis. `isFraction` means
 *   that values are at most 1.
 * @param {object[]} lines Series, as {label, values, color, dash, width}. A null value is a gap. `color` names a CSS
 *   variable, and `dash` is a key of DASHES. The optional `displayValues` replace `values` in the legend and the table.
 *   The optional `fillTo` is the index of another series, and the area between the two is shaded. With
 *   `hasMarkers`, the points are marked in a chart of any length.
 * @param {{label: string, value: number, color: string, dash: string}[]} [baselines] Horizontal reference lines.
 * @param {{label: string, values: number[], color: string, dash: string}[]} [markers] Vertical lines at x values.
 * @param {boolean} [bars] Whether to draw stacked bars. `values` are then cumulative: the top of each segment.
 * @param {boolean} [spanGaps] Whether lines connect across gaps, for metrics that are not measured in every round.
 * @param {number} [now] The x value that is shown during playback.
 * @param {any} version Any value that changes whenever the data changes.
 */
export function Chart(chart) {
  const { title, description, file, x, y, lines, baselines = [], markers = [], bars = false, now, version } = chart;
  const container = useRef(null);
  const plot = useRef(null);
  const propsRef = useRef(chart);
  propsRef.current = chart;
  const axisTicks = useRef([[], []]); // ticks of the x and y axes, as [value, text]
  const [cursorIndex, setCursorIndex] = useState(null); // index of the point under the cursor
  const [zoom, setZoom] = useState(null); // visible x range, as [from, to]
  const [hidden, setHidden] = useState({}); // whether a series is hidden, by label
  const [usedKeyboard, setUsedKeyboard] = useState(false); // values are announced only if the keyboard moved the cursor
  const zoomRef = useRef(null);
  zoomRef.current = zoom;
  const shape = JSON.stringify([lines.map((l) => [l.label, l.color, l.dash, l.width, l.fillTo]), y.log, bars]);

  useLayoutEffect(() => {
    const instance = new uPlot(
      plotOptions(propsRef, zoomRef, axisTicks.current, container.current, setCursorIndex, setZoom),
      plotData(propsRef.current),
      container.current,
    );
    plot.current = instance;
    const resize = () => instance.setSize({ width: container.current.clientWidth, height: HEIGHT });
    const resizeObserver = new ResizeObserver(resize);
    resizeObserver.observe(container.current);
    const unsubscribeTheme = onThemeChange(() => instance.redraw());
    return () => {
      unsubscribeTheme();
      resizeObserver.disconnect();
      instance.destroy();
    };
  }, [shape]);

  useEffect(() => {
    const instance = plot.current;
    instance.batch(() => {
      instance.setData(plotData(propsRef.current), false);
      instance.setScale("x", zoom ? { min: zoom[0], max: zoom[1] } : fullRange(x, bars));
    });
  }, [shape, version, zoom, x.end]);

  useEffect(() => {
    if (!bars) lines.forEach((line, index) => plot.current.setSeries(index + 1, { show: !hidden[line.label] }));
  }, [shape, hidden]);

  const playbackIndex = now != null && now < x.values.at(-1) ? firstIndexAtLeast(x.values, now) : null;
  useEffect(() => {
    const shade = container.current.querySelector(".later");
    shade.hidden = playbackIndex === null;
    if (playbackIndex === null) return;
    shade.style.left = `${Math.max(0, plot.current.valToPos(x.values[playbackIndex], "x"))}px`;
  });

  const shownIndex = Math.min(cursorIndex ?? playbackIndex ?? x.values.length - 1, x.values.length - 1);
  const valueTexts = lines.map((line) => y.format(lastKnownValue(line.displayValues ?? line.values, shownIndex)));
  const position = `${x.label} ${x.values[shownIndex].toLocaleString("en")}`;
  const entries = [
    ...lines.map((line, index) => `${line.label} ${valueTexts[index]}`),
    ...baselines.map((level) => `${level.label} ${y.format(level.value)}`),
    ...markers.map(({ label }) => label),
  ];
  const sentence = `${position}: ${entries.join(", ")}`;

  const onKeyDown = (event) => {
    const instance = plot.current;
    const last = x.values.length - 1;
    const steps = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10, Home: -last, End: last };
    if (event.key in steps) {
      const to = Math.max(0, Math.min(last, shownIndex + steps[event.key]));
      setUsedKeyboard(true);
      instance.setCursor({ left: instance.valToPos(x.values[to], "x"), top: 10 });
    } else if (event.key === "+" || event.key === "-") {
      const [from, to] = zoom ?? [x.values[0], x.values[last]];
      const half = ((to - from) * (event.key === "+" ? 0.5 : 2)) / 2;
      const middle = x.values[shownIndex];
      const coversAll = middle - half <= x.values[0] && middle + half >= x.values[last];
      if (half >= 1 || event.key === "-") setZoom(coversAll ? null : [middle - half, middle + half]);
    } else if (event.key === "Escape") {
      setZoom(null);
      instance.setCursor({ left: -10, top: -10 });
    } else return;
    event.preventDefault();
  };

  const svg = () => {
    const shownLines = lines.filter((line) => !hidden[line.label]);
    const exported = shownLines.map((line) => ({ ...line, fillTo: shownLines.indexOf(lines[line.fillTo]) }));
    return chartToSvg(plot.current, axisTicks.current, { ...chart, baselines, markers, lines: exported });
  };
  const save = html`<${SaveButtons}
    name=${file}
    subject=${`“${title}”`}
    svg=${svg}
    table=${() => chartToTable(chart)}
  />`;
  return html`<figure class="chart">
    <figcaption>
      <h3>${title}</h3>
      ${save}${description && html`<p>${description}</p>`}
    </figcaption>
    <ul class="legend" aria-label="Legend">
      <li class="soft">${position}</li>
      ${lines.map((line, index) => {
        const symbol = html`<${LegendSymbol} ...${line} bar=${bars} />`;
        const entry = html`${symbol} <bdi>${line.label}</bdi> <b>${valueTexts[index]}</b>`;
        const toggle = () => setHidden({ ...hidden, [line.label]: !hidden[line.label] });
        return html`<li key=${line.label}>
          ${
            bars
              ? entry
              : html`<button type="button" aria-pressed=${!hidden[line.label]} title="Show or hide" onClick=${toggle}>
                  ${entry}
                </button>`
          }
        </li>`;
      })}
      ${baselines.map(
        (level) =>
          html`<li key=${level.label}>
            <${LegendSymbol} ...${level} /> ${level.label} <b>${y.format(level.value)}</b>
          </li>`,
      )}
      ${markers.map((marker) => html`<li key=${marker.label}><${LegendSymbol} ...${marker} /> ${marker.label}</li>`)}
    </ul>
    <div
      class="plot"
      ref=${container}
      tabindex="0"
      role="img"
      aria-label=${`${title}. ${sentence}`}
      onKeyDown=${onKeyDown}
      onPointerMove=${() => setUsedKeyboard(false)}
    ></div>
    <p class="unseen" aria-live="polite">${usedKeyboard && cursorIndex !== null ? sentence : ""}</p>
    ${zoom && html`<button type="button" class="plain" onClick=${() => setZoom(null)}>Reset zoom</button>`}
    <${DataTable} chart=${chart} />
  </figure>`;
}

/** The legend symbol of a series: a short line or a colored box. */
function LegendSymbol({ color: name, dash = "solid", width = 2, bar }) {
  return html`<svg width="22" height="10" aria-hidden="true">
    ${
      bar
        ? html`<rect x="5" width="12" height="10" style=${{ fill: `var(${name})` }} />`
        : html`<line
            x1="0"
            x2="22"
            y1="5"
            y2="5"
            style=${{ stroke: `var(${name})` }}
            stroke-width=${width}
            stroke-dasharray=${DASHES[dash].join(" ")}
          />`
    }
  </svg>`;
}

/** A collapsible table of a chart's data. The table is only built while it is open. */
function DataTable({ chart }) {
  const [open, setOpen] = useState(false);
  const [header, rows] = open ? chartToTable(chart) : [[], []];
  const stride = Math.ceil(rows.length / MAX_ROWS);
  const { format } = chart.y;
  return html`<details class="numbers" onToggle=${(event) => setOpen(event.currentTarget.open)}>
    <summary>Show as a table</summary>
    ${
      open &&
      html`<div class="scrolls" tabindex="0" role="region" aria-label=${`${chart.title}, as a table`}>
          <table>
            <thead>
              <tr>
                ${header.map((text) => html`<th scope="col" class="number"><bdi>${text}</bdi></th>`)}
              </tr>
            </thead>
            <tbody>
              ${rows
                .filter((_, index) => index % stride === 0 || index === rows.length - 1)
                .map(
                  ([first, ...rest]) =>
                    html`<tr>
                      <th scope="row" class="number">${first}</th>
                      ${rest.map((value) => html`<td class="number">${format(value)}</td>`)}
                    </tr>`,
                )}
            </tbody>
          </table>
        </div>
        ${stride > 1 && html`<p>One in every ${stride} rows is shown. The CSV file contains all rows.</p>`}`
    }
  </details>`;
}

/** Return the data of a chart as [header, rows]. */
function chartToTable({ x, lines }) {
  const columns = lines.map((line) => line.displayValues ?? line.values);
  return [
    [x.label, ...lines.map((line) => line.label)],
    x.values.map((value, index) => [value, ...columns.map((c) => c[index])]),
  ];
}

/** Return the last value that is not null at or before an index. */
function lastKnownValue(values, index) {
  while (index > 0 && values[index] == null) index--;
  return values[index];
}

function firstIndexAtLeast(values, target) {
  const after = values.findIndex((value) => value >= target);
  return after < 0 ? values.length - 1 : after;
}
