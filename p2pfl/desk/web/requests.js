// The "Requests" tab: lists the training requests, and shows each request at its own address, #desk/requests/ID.

import { html } from "../lib/preact.js";
import { formatTime } from "../format.js";
import { Request } from "./request.js";

const OPEN_STAGES = ["waiting", "approved", "running"];
const LISTS = [
  { name: "Waiting for your decision", stages: ["waiting"] },
  { name: "Approved", stages: ["approved", "running"] },
  { name: "Closed", stages: ["done", "failed", "denied", "revoked", "expired", "closed"] },
];

/** Displays the tab. `state` comes from RequestsTab.state, and `desk` holds the states of all tabs. */
export function Requests({ state, desk, act }) {
  const { requests, more, published, audits, trouble } = state;
  if (trouble) return html`<p class="wrong" role="alert">${trouble}</p>`;
  if (!requests) return html`<p role="status">Loading the requests …</p>`;
  const selectedId = location.hash.split("/")[2];
  const request = requests.find(({ id }) => id === selectedId);
  const isOffline =
    requests.some(({ stage }) => OPEN_STAGES.includes(stage)) && !desk.publish?.reach?.some(({ by }) => by);
  if (request) {
    return html`
      ${isOffline && html`<${OfflineWarning} />`}
      <${Request} key=${request.id} given=${request} audit=${audits[selectedId]} act=${act} />
    `;
  }
  return html`
    ${isOffline && html`<${OfflineWarning} />`}
    ${selectedId && html`<p class="wrong" role="alert">This request is no longer listed.</p>`}
    ${!requests.some(({ stage }) => stage === "waiting") && html`<${EmptyState} published=${published} />`}
    ${LISTS.map(({ name, stages }) => {
      const listed = requests.filter(({ stage }) => stages.includes(stage));
      return listed.length > 0 && html`<${List} key=${name} name=${name} requests=${listed} />`;
    })}
    ${more > 0 &&
    html`<p class="soft">To see ${more.toLocaleString("en")} more, run <code>p2pfl requests --all</code></p>`}
  `;
}

/** Warns that decisions are not delivered, because no owner node is running. */
function OfflineWarning() {
  return html`<p class="away">
    Other members cannot currently reach this machine. Your decisions are only delivered, and training only starts, once
    you <a href="#desk/publish">make your data available</a>.
  </p>`;
}

function EmptyState({ published }) {
  if (published) return html`<p class="lead">No requests are pending. New requests appear here automatically.</p>`;
  return html`
    <p class="lead">You cannot receive requests yet, because you have not published any data.</p>
    <p><a href="#desk/publish">Let others learn from your data</a></p>
  `;
}

function List({ name, requests }) {
  return html`
    <section class="asked" aria-label=${name}>
      <h3>${name}</h3>
      <ul class="cards">
        ${requests.map(
          ({ id, title, purpose, standing, received }) => html`
            <li key=${id}>
              <h4><a href="#desk/requests/${id}"><bdi>${title}</bdi></a></h4>
              <p class="cut">${purpose}</p>
              <p class="soft">${standing} Received ${formatTime(received)}.</p>
            </li>
          `,
        )}
      </ul>
    </section>
  `;
}
