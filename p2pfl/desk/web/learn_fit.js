// Regressions, survival curves and baseline tables over several owners' rows (p2pfl/desk/scientist/fits.py).

import { html, useEffect, useState } from "../lib/preact.js";
import { download } from "../save.js";
import { capitalize } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";
import { ViewHeader, Owners } from "./learn_datasets.js";
import { MIN_OWNERS } from "./learn_statistics.js";

const FILE_TYPES = {
  csv: ["Save the table as CSV", "text/csv;charset=utf-8"],
  tex: ["Save the table as LaTeX", "application/x-tex"],
  svg: ["Save the plot as SVG", "image/svg+xml"],
};
const countOwners = (ids) => new Set(ids.map((id) => id.split("/")[0])).size;

/** Displays the fit form for a dataset `group` (see datasets.describe_group), and the result of the last fit. */
export function Fit({ group, act, back }) {
  const allowed = group.members.filter((member) => member.allows_fits).map(({ id }) => id);
  const [ids, choose] = useState(allowed);
  const [options, setOptions] = useState(null);
  const [method, setMethod] = useState("logistic");
  const [formula, setFormula] = useState("");
  const [result, setResult] = useState(null);
  const [start, { busy, error }] = useActionState();
  useEffect(() => {
    start(async () => setOptions(await act("methods", { ids: group.members.map(({ id }) => id) })));
  }, []);
  const submit = (event) => {
    event.preventDefault();
    const grid = new FormData(event.target).getAll("times").map(Number);
    setResult(null);
    start(async () => setResult(await act("fit", { ids, method, formula, times: grid.length ? grid : null })));
  };
  const isAllowed = countOwners(allowed) >= MIN_OWNERS;
  const hasEnoughOwners = countOwners(ids) >= MIN_OWNERS;
  const example = options?.methods.find(({ value }) => value === method).example;
  const owners = html`<${Owners} members=${group.members} chosen=${ids} choose=${choose}
    why=${(member) => (member.allows_fits ? "" : "does not allow fits")} />`;
  return html`
    <div class="learn">
      <${ViewHeader} title=${`Regressions and other fits for “${group.title}”`} back=${back} />
      <p>The owners’ machines compute the fit with secure aggregation, and send you only the result.</p>
      ${!isAllowed && html`
        <p class="wrong">
          A fit needs at least ${MIN_OWNERS} owners whose policies allow fits. Ask the owners to choose the policy
          “Statistics and regressions” under “Your data”.
        </p>
        <div class="fields">${owners}</div>
      `}
      ${isAllowed && options && html`
        <form class="fields" onSubmit=${submit}>
          <label>Method
            <select value=${method} onChange=${(event) => setMethod(event.target.value)}>
              ${options.methods.map(({ value, title }) => html`<option value=${value}>${capitalize(title)}</option>`)}
            </select>
          </label>
          <label>Formula
            <input required autocapitalize="off" spellcheck=${false} aria-describedby="formula-help" value=${formula}
              onInput=${(event) => setFormula(event.target.value)} />
          </label>
          <p class="help" id="formula-help">
            For example: <code>${example}</code>
            ${/\b(TIME|COUNT|NUMBER|OUTCOME)\b/.test(example) && " Replace the words in capitals with columns."}<br />
            Columns: ${options.columns.map((name) => html`<code><bdi>${name}</bdi></code>${" "}`)}
          </p>
          ${method === "kaplan-meier" && html`
            <p class="ends">
              <label>Times from
                <input name="times" type="number" required min="0" step="any" defaultValue="0" />
              </label>
              <label>to <input name="times" type="number" required min="0" step="any" aria-label="Times to" /></label>
              <label>Intervals <input name="times" type="number" required min="1" defaultValue="12" /></label>
            </p>
          `}
          ${owners}
          ${!hasEnoughOwners && html`<p class="wrong">Select at least ${MIN_OWNERS} owners.</p>`}
          <p class="actions">
            <button class="main" disabled=${busy || !hasEnoughOwners}>Ask the owners</button>
            ${busy && html`<progress aria-label="Fit in progress" />`}
            <span role="status">${busy && "The owners’ machines are computing the fit …"}</span>
          </p>
        </form>
      `}
      <${ErrorMessage} text=${error} />
      ${result && html`<${FitResult} ...${result} name=${group.title} />`}
    </div>
  `;
}

function FitResult({ title, notes, header, rows, files, name }) {
  return html`
    <section class="answered" aria-label="Result">
      <h4 role="status"><bdi>${title}</bdi></h4>
      <div class="scrolls" tabindex="0" role="region" aria-label="Result table">
        <table class="estimates">
          <thead>
            <tr>${header.map((text, index) => html`<th scope="col" class=${index ? "number" : ""}>${text}</th>`)}</tr>
          </thead>
          <tbody>
            ${rows.map(([label, ...cells]) => html`
              <tr>
                <th scope="row"><bdi>${label}</bdi></th>
                ${cells.map((cell) => html`<td class="number">${cell}</td>`)}
              </tr>
            `)}
          </tbody>
        </table>
      </div>
      ${notes.map((note) => html`<p class="soft">${note}</p>`)}
      ${files.svg && html`<img alt="Plot of the table" src="data:image/svg+xml,${encodeURIComponent(files.svg)}" />`}
      <p class="actions">
        ${Object.entries(files).map(([extension, content]) => {
          const [label, type] = FILE_TYPES[extension];
          const save = () => download(`${name}-fit.${extension}`, content, type);
          return html`<button type="button" onClick=${save}>${label}</button>`;
        })}
      </p>
    </section>
  `;
}
