// Lists the messages of a run, newest first, with warnings highlighted.

import { html, useState } from "./lib/preact.js";
import { duration, peerName } from "./format.js";

const INITIAL_ROWS = 8;

export function Notices({ run }) {
  const [expanded, setExpanded] = useState(false);
  if (run.notices.length === 0) return null;
  const newest = run.notices.toSorted((a, b) => b.time_s - a.time_s).slice(0, expanded ? undefined : INITIAL_ROWS);
  return html`
    <ol class="notices">
      ${newest.map(
        ({ time_s, kind, peer, text }) => html`
          <li class=${kind}>
            <small class="number">${duration(time_s)}</small>
            <span>
              ${kind === "warning" && html`<strong>Warning: </strong>`}<bdi>${withPeerName(run, peer, text)}</bdi>
            </span>
          </li>
        `,
      )}
    </ol>
    ${
      run.notices.length > INITIAL_ROWS &&
      html`<button class="plain" aria-expanded=${expanded} onClick=${() => setExpanded(!expanded)}>
        ${expanded ? "Show only the latest" : `Show all ${run.notices.length}`}
      </button>`
    }
  `;
}

/** The warnings about the peers' data, for the top of the page. Conflicts are shown until training starts. */
export function DataWarnings({ run }) {
  const reasons = ["check data", "data note", ...(run.lastRound < 0 ? ["incompatible"] : [])];
  const texts = new Set(run.notices.filter(({ reason }) => reasons.includes(reason)).map(({ text }) => text));
  if (texts.size === 0) return null;
  const lines = [...texts].flatMap((text) => text.split(/ (?=It also )/));
  return html`
    <div class="data-warnings" role="status">
      <strong>Check the data</strong>
      ${lines.map((line) => html`<p><bdi>${line}</bdi></p>`)}
    </div>
  `;
}

/** Return the text of a message, prefixed with the name of its peer unless the text already contains that name. */
function withPeerName(run, peer, text) {
  return peer < 0 || text.includes(peerName(run, peer)) ? text : `${peerName(run, peer)}: ${text}`;
}
