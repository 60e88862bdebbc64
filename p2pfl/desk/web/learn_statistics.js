// Statistics queries: counts, means and histograms over several owners' rows (p2pfl/desk/scientist/questions.py).

import { html, useState } from "../lib/preact.js";
import { csv, download } from "../save.js";
import { formatNumber, names, percent } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";
import { ViewHeader, Owners } from "./learn_datasets.js";
import { parseRanges } from "./typed_numbers.js";

export const MIN_OWNERS = 3; // a total over fewer could reveal one owner's values

/** Displays the query form for a dataset `group` (see datasets.describe_group). `show(view)` opens another view. */
export function StatisticsQuery({ group, act, back, show }) {
  const queryable = group.members.filter(({ answers }) => answers);
  const [chosen, choose] = useState(queryable.map(({ id }) => id));
  const [columns, setColumns] = useState([]);
  const [ranges, setRanges] = useState({}); // the [low, high] strings as entered, by column
  const [answer, setAnswer] = useState(null);
  const [start, { busy, error }] = useActionState();
  const owners = new Map(
    group.members.filter(({ id }) => chosen.includes(id)).map(({ id, owner }) => [id.split("/")[0], owner]),
  );
  const ask = (event) => {
    event.preventDefault();
    start(async () => setAnswer(await act("ask", { ids: chosen, columns, ranges: parseRanges(columns, ranges) })));
  };
  const toggleColumn = (name) =>
    setColumns(columns.includes(name) ? columns.filter((other) => other !== name) : [...columns, name]);
  if (!queryable.length) {
    return html`
      <div class="learn">
        <${ViewHeader} title=${`Statistics for “${group.title}”`} back=${back} />
        <p>
          The owners' policies do not allow statistics queries on these datasets. You can contact the owners and ask
          them to allow statistics, or${" "}
          <button type="button" class="plain" onClick=${() => show("propose")}>train a model</button>.
        </p>
      </div>
    `;
  }
  return html`
    <div class="learn">
      <${ViewHeader} title=${`Statistics for “${group.title}”`} back=${back} />
      <p>
        A statistics query returns the number of rows, and means and counts over all rows. The owners’ machines use
        secure aggregation, so no one sees a single owner’s values. This requires at least ${MIN_OWNERS} owners.
      </p>
      <form class="fields" onSubmit=${ask}>
        <fieldset class="choices">
          <legend>Columns to query</legend>
          ${group.columns.map((column) => html`
            <label key=${column.name}>
              <input type="checkbox" checked=${columns.includes(column.name)}
                onChange=${() => toggleColumn(column.name)} />
              <span><b><bdi>${column.name}</bdi></b> <small>${column.what}</small></span>
            </label>
            ${columns.includes(column.name) && !column.values.length && column.low === null && html`
              <${RangeInputs} name=${column.name} ends=${ranges[column.name]}
                set=${(ends) => setRanges({ ...ranges, [column.name]: ends })}
                help="Enter a range to get a histogram. The mean is returned even without a range." />
            `}
          `)}
        </fieldset>
        <${Owners} members=${group.members} chosen=${chosen} choose=${choose}
          why=${({ answers }) => (answers ? "" : "does not answer statistics queries")} />
        ${owners.size < MIN_OWNERS && html`
          <p class="wrong">
            ${owners.size ? `Only ${names([...owners.values()])} can be queried` : "No owner is selected"}, but a query
            needs at least ${MIN_OWNERS} owners. A total over fewer owners could reveal one owner’s values. More
            owners must publish similar data and allow statistics.
          </p>
        `}
        <p class="actions">
          <button class="main" disabled=${busy || owners.size < MIN_OWNERS}>
            ${columns.length ? "Ask the owners" : "Ask how many rows there are"}
          </button>
          <span role="status">${busy && "Waiting a few seconds for the owners’ machines to connect …"}</span>
        </p>
      </form>
      <${ErrorMessage} text=${error} />
      ${answer && html`<${Answer} answer=${answer} title=${group.title} />`}
    </div>
  `;
}

/** Displays two input fields for the lower and upper bound of a column. */
export function RangeInputs({ name, ends = ["", ""], set, help }) {
  return html`
    <p class="ends">
      <label><bdi>${name}</bdi> from
        <input inputmode="decimal" autocomplete="off" value=${ends[0]}
          onInput=${(e) => set([e.target.value, ends[1]])} />
      </label>
      <label>to
        <input inputmode="decimal" autocomplete="off" aria-label="${name} to" value=${ends[1]}
          onInput=${(e) => set([ends[0], e.target.value])} />
      </label>
      ${help && html`<small>${help}</small>`}
    </p>
  `;
}

function Answer({ answer, title }) {
  const save = () => {
    const rows = answer.columns.flatMap(({ name, mean, std, bars }) => [
      ...(mean === undefined ? [] : [[name, "mean", mean], [name, "standard deviation", std]]),
      ...bars.map(({ label, rows }) => [name, label, rows]),
    ]);
    const table = csv(["column", "what", "value"], [["", "rows", answer.rows], ...rows]);
    download(`${title}-answer.csv`, table, "text/csv;charset=utf-8");
  };
  return html`
    <section class="answered" aria-label="Answer">
      <h4 role="status">${formatRowCount(answer.rows)} from ${names(answer.owners)}</h4>
      ${answer.without.map(
        ({ name, why }) => html`<p class="away"><bdi>${name}</bdi> is not included: ${why.replace(/\.$/, "")}.</p>`,
      )}
      ${answer.columns.map((column) => html`<${Column} key=${column.name} ...${column} />`)}
      <p class="actions"><button type="button" onClick=${save}>Save the answer as CSV</button></p>
    </section>
  `;
}

const formatRowCount = (rows) => `${rows.toLocaleString("en")} ${rows === 1 ? "row" : "rows"}`;

function Column({ name, rows, mean, std, bars }) {
  const maxRows = Math.max(1, ...bars.map((bar) => bar.rows));
  return html`
    <table class="bars">
      <caption>
        <b><bdi>${name}</bdi></b>
        ${mean !== undefined && `: mean ${formatNumber(mean)}, standard deviation ${formatNumber(std)}`}
      </caption>
      <thead class="unseen"><tr><th scope="col">Value</th><th scope="col">Rows</th></tr></thead>
      <tbody>
        ${bars.map((bar) => html`
          <tr key=${bar.label}>
            <th scope="row"><bdi>${bar.label}</bdi></th>
            <td>
              <span class="share">
                <span class="track">
                  <span class="together" style=${{ width: `${(100 * bar.rows) / maxRows}%` }} />
                </span>
                <span class="number" title=${percent(bar.rows / rows)}>${bar.rows.toLocaleString("en")}</span>
              </span>
            </td>
          </tr>
        `)}
      </tbody>
    </table>
  `;
}
