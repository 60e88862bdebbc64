// Shows whether training together was worth it for one peer (see `member_metrics.parse_peer_results`).

import { MetricDefinitions } from "./gains.js";
import { html } from "./lib/preact.js";
import { Command } from "./next_steps.js";
import { capitalize } from "./format.js";

/** The conclusion of a peer's run with its confidence interval, next to the scores of each model. */
export function Verdict({ run, ending }) {
  const { headline, details, table, notes, command, positive_class: positive } = run.facts.verdict;
  const [[, ...metrics], ...models] = table;
  return html`
    <div class="story" id="verdict">
      <div>
        <p class="lead" aria-live="polite">${headline}.</p>
        <p>${capitalize(details)}</p>
        ${command && html`<p>To compare with training alone, run:</p><${Command} text=${command} />`}
        ${ending.map((text) => html`<p class="soft">${text}</p>`)}
      </div>
      <div>
        <div class="scrolls" tabindex="0" role="region" aria-label="Scores on this peer’s test samples">
          <table class="scores">
            <thead>
              <tr>
                <td></td>
                ${models.map(([name]) => html`<th scope="col" class="number">${name}</th>`)}
              </tr>
            </thead>
            <tbody>
              ${metrics.map((metric, index) => html`
                <tr>
                  <th scope="row">${capitalize(metric)}</th>
                  ${models.map((cells) => html`<td class="number">${cells[index + 1]}</td>`)}
                </tr>
              `)}
            </tbody>
          </table>
        </div>
        ${notes.map((note) => html`<p class="soft"><bdi>${note}</bdi></p>`)}
        ${positive && html`
          <details>
            <summary>What the metrics mean</summary>
            <${MetricDefinitions} run=${run} positive=${positive} />
          </details>
        `}
      </div>
    </div>
  `;
}
