// The home page: the peers running on this machine, the runs on disk, and the nearby networks.

import { html, useState } from "./lib/preact.js";
import { Section } from "./section.js";
import { capitalize, count, formatTime, percent, stateLabel } from "./format.js";

const INITIAL_ROWS = 12; // number of runs listed until the user expands the list
const KINDS = { demo: "demo", lan: "LAN run", peer: "live peer", simulation: "simulation" };

/** The overview of this machine. `home` is the result of `MachineSite.home` in p2pfl/page/machine.py. */
export function Home({ home }) {
  const { peers = [], runs = [], more = 0, sweeps = [], networks = [], trouble, folders = [], soon, desk } = home;
  const empty = !peers.length && !runs.length && !sweeps.length && !networks.length;
  const emptyText = home.viewer ? "There are no runs to show yet." : "Nothing is running on this machine yet.";
  return html`
    <section id="now" class="whole ${empty ? "story" : ""}" aria-label="Overview">
      <p class="lead">${soon ?? (empty ? emptyText : summarizeMachine(peers, runs, sweeps))}</p>
      ${empty && !soon && !home.viewer && html`<${FirstSteps} folders=${folders} />`}
    </section>
    ${desk && html`<${Section} id="desk" name="Data and networks"><${ConsoleLinks} ...${desk} /><//>`}
    ${
      peers.length > 0 &&
      html`<${Section} id="peers" name="Running now">
        <ul class="cards">
          ${peers.map((peer) => html`<${PeerCard} ...${peer} />`)}
        </ul>
      <//>`
    }
    ${
      networks.length > 0 &&
      html`<${Section} id="networks" name="Nearby networks">
        <ul class="cards">
          ${networks.map((network) => html`<${NetworkCard} ...${network} />`)}
        </ul>
        ${trouble && html`<p class="soft">${trouble}</p>`}
      <//>`
    }
    ${sweeps.length > 0 && html`<${Section} id="sweeps" name="Sweeps"><${Sweeps} sweeps=${sweeps} /><//>`}
    ${
      runs.length > 0 &&
      html`<${Section} id="runs" name="Runs on disk" whole><${Runs} runs=${runs} more=${more} /><//>`
    }
  `;
}

/** Links to the console's pages, with the numbers of published datasets and pending requests (p2pfl/desk/desk.py). */
function ConsoleLinks({ published, waiting }) {
  return html`
    <ul class="cards">
      <li>
        <h3><a href="#desk/requests">Requests</a></h3>
        <p class="soft">${waiting ? capitalize(count(waiting, "pending request")) : "No pending requests"}</p>
      </li>
      <li>
        <h3><a href="#desk/publish">Your data</a></h3>
        <p class="soft">
          ${published ? `${capitalize(count(published, "dataset"))} published` : "Publish data for others to train on"}
        </p>
      </li>
      <li>
        <h3><a href="#desk/learn">Learn from others</a></h3>
        <p class="soft">Find datasets, query statistics and train models</p>
      </li>
      <li>
        <h3><a href="#desk/people">Networks and people</a></h3>
        <p class="soft">Invite a member or join a network</p>
      </li>
    </ul>
  `;
}

function summarizeMachine(peers, runs, sweeps) {
  const running = runs.filter(({ state }) => state === "running").length;
  const parts = [
    peers.length && `${count(peers.length, "peer")} ${peers.length === 1 ? "is" : "are"} running on this machine`,
    running && `${count(running, "run")} ${running === 1 ? "is" : "are"} in progress`,
    runs.length > running && `${count(runs.length - running, "run")} can be replayed`,
    sweeps.length && `${count(sweeps.length, "sweep")} can be compared`,
  ].filter(Boolean);
  return parts.length ? `${capitalize(parts.slice(0, 2).join(", and "))}.` : "Networks near this machine:";
}

function FirstSteps({ folders }) {
  const folderList = folders.length ? folders.join(", ") : "runs";
  return html`
    <div>
      <p>
        No peer is running on this machine, and there are no runs in the folder <bdi>${folderList}</bdi>. To get
        started, run one of these commands in a terminal:
      </p>
      <dl class="commands">
        <dt><code>p2pfl demo</code></dt>
        <dd>watch five peers train together (takes about 30 seconds)</dd>
        <dt><code>p2pfl start</code></dt>
        <dd>start a peer that trains with peers on other machines</dd>
        <dt><code>p2pfl simulate</code></dt>
        <dd>simulate many peers</dd>
      </dl>
    </div>
  `;
}

/** A card for a running peer, with a link to the page that the peer's process serves. */
function PeerCard({ name, title, network, address, since }) {
  const hasLink = /^https?:\/\//.test(address ?? "");
  const label = name || title || "a peer";
  return html`
    <li>
      <h3><bdi>${hasLink ? html`<a href=${address}>${label}</a>` : label}</bdi></h3>
      <p class="soft">
        ${network && html`in network <bdi>${network}</bdi> `}${since && `since ${formatTime(since)}`}
      </p>
    </li>
  `;
}

function NetworkCard({ name, members = [] }) {
  return html`
    <li>
      <h3><bdi>${name}</bdi></h3>
      ${members.length === 0 && html`<p class="soft">No members are online.</p>`}
      <ul class="members">
        ${members.map(
          (member) => html`
            <li>
              <bdi>${member.name}</bdi>
              <span class="soft"> ${describeMember(member)}</span>
            </li>
          `,
        )}
      </ul>
    </li>
  `;
}

function describeMember({ state, round, here, links }) {
  const parts = [stateLabel(state), Number.isFinite(round) && `round ${round + 1}`, here && "on this machine"];
  return parts.filter(Boolean).join(", ") + (links ? `. Links: ${links}` : "");
}

function Sweeps({ sweeps }) {
  return html`
    <ul class="cards">
      ${sweeps.map(
        ({ id, title, done, total }) => html`
          <li>
            <h3>
              <bdi><a href="#sweeps/${encodeURIComponent(id)}">${title}</a></bdi>
            </h3>
            <p class="soft">${done < total ? `${done} of ${total} runs finished` : count(total, "run")}</p>
          </li>
        `,
      )}
    </ul>
  `;
}

function Runs({ runs, more }) {
  const [expanded, setExpanded] = useState(false);
  return html`
    <div class="scrolls" tabindex="0" role="region" aria-label="Runs on disk">
      <table class="runs">
        <thead>
          <tr>
            <th scope="col">Run</th>
            <th scope="col" class="kind">Type</th>
            <th scope="col">State</th>
            <th scope="col" class="number">Accuracy</th>
            <th scope="col">Time</th>
          </tr>
        </thead>
        <tbody>
          ${runs.slice(0, expanded ? undefined : INITIAL_ROWS).map(
            ({ id, title, kind, state, round, rounds, when, accuracy, folder }) => html`
              <tr key=${id}>
                <th scope="row">
                  <a href="#runs/${encodeURIComponent(id)}" title=${folder}><bdi class="name">${title || id}</bdi></a>
                </th>
                <td class="kind">${KINDS[kind] ?? kind}</td>
                <td>${stateLabel(state)}${state === "running" && rounds > 0 && `, ${round} of ${rounds} rounds`}</td>
                <td class="number">${percent(accuracy ?? NaN)}</td>
                <td>${formatTime(when)}</td>
              </tr>
            `,
          )}
        </tbody>
      </table>
    </div>
    ${runs.length > INITIAL_ROWS &&
    html`<button class="plain" aria-expanded=${expanded} onClick=${() => setExpanded(!expanded)}>
      ${expanded ? "Show only the latest" : `Show all ${runs.length}`}
    </button>`}
    ${expanded && more > 0 && html`<p class="soft">${more.toLocaleString("en")} older runs are not listed.</p>`}
  `;
}
