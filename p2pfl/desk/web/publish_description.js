// Displays the public description of a dataset, as printed by `p2pfl dataset show`.

import { html } from "../lib/preact.js";

/** Displays [title, text] pairs. A title that starts with a space denotes a table column. */
export function DatasetDescription({ lines }) {
  return html`
    <dl class="lines">
      ${lines.map(
        ([title, text]) => html`
          <div class=${title.startsWith(" ") ? "column" : ""}>
            <dt><bdi>${title.trim()}</bdi></dt>
            <dd><bdi>${text}</bdi></dd>
          </div>
        `,
      )}
    </dl>
  `;
}
