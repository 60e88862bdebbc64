// Displays the schema of a group of remote datasets, with mock rows or images.

import { html, useEffect, useState } from "../lib/preact.js";
import { csv, download } from "../save.js";
import { capitalize, names } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";
import { ViewHeader } from "./learn_datasets.js";

/** Displays the columns and mock data of a dataset `group` (see datasets.describe_group). */
export function DatasetSchema({ group, act, back }) {
  const [mock, setMock] = useState(null);
  const [start, { busy, error }] = useActionState();
  const { id } = group.members.find(({ fits }) => fits);
  const loadMock = () => start(async () => setMock(await act("mock", { id })));
  useEffect(() => void loadMock(), []);
  return html`
    <div class="learn">
      <${ViewHeader} title=${`Contents of “${group.title}”`} back=${back} />
      <p>${capitalize(group.holds)}.</p>
      ${group.differ.length > 0 && html`
        <details>
          <summary>The owners’ schemas differ</summary>
          <ul>${group.differ.map((text) => html`<li>${capitalize(text)}</li>`)}</ul>
        </details>
      `}
      ${group.kind === "table" && html`<${Columns} columns=${group.columns} />`}
      ${busy && html`<p role="status">Generating mock data …</p>`}
      <${ErrorMessage} text=${error} />
      ${mock?.columns && html`<${Rows} mock=${mock} group=${group} id=${id} act=${act} />`}
      ${mock?.pictures && html`<${Pictures} pictures=${mock.pictures} />`}
    </div>
  `;
}

function Columns({ columns }) {
  return html`
    <div class="scrolls" tabindex="0" role="region" aria-label="Columns">
      <table class="columns">
        <thead><tr><th scope="col">Column</th><th scope="col">Description</th></tr></thead>
        <tbody>
          ${columns.map(({ name, what, predicted }) => html`
            <tr key=${name}>
              <th scope="row"><bdi>${name}</bdi></th>
              <td>${capitalize(what)}${predicted && " (the target to predict)"}</td>
            </tr>
          `)}
        </tbody>
      </table>
    </div>
  `;
}

function Rows({ mock, group, id, act }) {
  const [start, { busy, error }] = useActionState();
  const save = () =>
    start(async () => {
      const { columns, rows } = await act("mock", { id, all: true });
      download(`${group.title}-mock.csv`, csv(columns, rows), "text/csv;charset=utf-8");
    });
  return html`
    <h4>Mock rows</h4>
    <p>
      These rows are generated on this machine in the format of the real data. They contain no information about real
      people. Use them to test a program or a spreadsheet.
    </p>
    ${mock.unscaled.length > 0 && html`
      <p class="soft">
        The owners have not declared a range for ${names(mock.unscaled)}, so the real values have a different scale.
      </p>
    `}
    <div class="scrolls" tabindex="0" role="region" aria-label="Mock rows">
      <table class="mock">
        <thead><tr>${mock.columns.map((name) => html`<th scope="col"><bdi>${name}</bdi></th>`)}</tr></thead>
        <tbody>
          ${mock.rows.map((row) => html`<tr>${row.map((cell) => html`<td><bdi>${cell}</bdi></td>`)}</tr>`)}
        </tbody>
      </table>
    </div>
    <p class="actions"><button type="button" disabled=${busy} onClick=${save}>Save mock rows as CSV</button></p>
    <${ErrorMessage} text=${error} />
  `;
}

function Pictures({ pictures }) {
  return html`
    <h4>Mock images</h4>
    <p>
      These images are generated on this machine, with the size and classes of the real images. They reveal nothing
      about the content of the real images.
    </p>
    <ul class="pictures">
      ${pictures.map(({ address, label }) => html`
        <li><img src=${address} alt="Mock image" /><small><bdi>${label}</bdi></small></li>
      `)}
    </ul>
  `;
}
