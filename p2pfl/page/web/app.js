// Entry point of the page. The URL fragment selects the view: #runs/ID, #sweeps/ID or #desk/PART.

import { html, render, useEffect, useRef, useState } from "./lib/preact.js";
import { ConnectionLost, ConnectionState } from "./connection.js";
import { Home } from "./home.js";
import { Section } from "./section.js";
import { RunOrders } from "./run_orders.js";
import { RunViews } from "./run_page.js";
import { Run, subscribe } from "./store.js";
import { Sweep } from "./sweep.js";
import { hasEnded, shownState, stateLabel } from "./format.js";

/** Subscribe to a server stream, pass its messages to `onMessage`, and return the connection status. */
function useStream(path, onMessage) {
  const [connection, setConnection] = useState({ state: "connecting", lastMessageAt: Date.now() });
  useEffect(() => {
    // The time of the last message only matters after a disconnect, so a heartbeat does not trigger a render.
    const onStatus = (state, lastMessageAt) =>
      setConnection((previous) => (state === "open" && previous.state === state ? previous : { state, lastMessageAt }));
    if (path !== null) return subscribe(path, onMessage, onStatus);
  }, [path]);
  return connection;
}

function RunPage({ id, back }) {
  const run = useRef(null);
  const [, redraw] = useState(0);
  run.current ??= new Run();
  const connection = useStream(`runs/${encodeURIComponent(id)}`, (update) => {
    run.current.applyUpdate(update);
    redraw(run.current.version);
  });
  const { facts, peers } = run.current;
  useEffect(() => {
    const reportClosed = () => fetch(`runs/${encodeURIComponent(id)}/closed`, { method: "POST", keepalive: true });
    // A finished demo or peer exits when its owner closes the page.
    if (["demo", "peer"].includes(facts.kind) && !facts.viewer) addEventListener("pagehide", reportClosed);
    return () => removeEventListener("pagehide", reportClosed);
  }, [id, facts.kind]);
  const fromDisk = "written" in facts; // the page is served by a process other than the peer
  const source = facts.kind === "peer" && !fromDisk ? peers[facts.me ?? 0]?.name : null;
  return html`
    <${PageLayout} title=${facts.title ?? id} back=${back} connection=${connection} source=${source}
      state=${shownState(facts)}>
      ${facts.control && !hasEnded(facts) && html`<${RunOrders} id=${id} control=${facts.control} />`}
      ${run.current.version > 0 && html`<${RunViews} run=${run.current} />`}
    <//>
  `;
}

function SweepPage({ id, back }) {
  const [sweep, setSweep] = useState(null);
  const connection = useStream(`sweeps/${encodeURIComponent(id)}`, setSweep);
  return html`
    <${PageLayout} title=${sweep?.title ?? id} back=${back} connection=${connection}>
      ${
        connection.state === "ended" &&
        html`<p>To open this sweep again, run <code>p2pfl page</code> with its folder.</p>`
      }
      ${
        sweep &&
        html`<${Section} id="runs" name="Comparison of runs" hideHeading whole><${Sweep} sweep=${sweep} /><//>`
      }
    <//>
  `;
}

function DeskPage({ shown }) {
  const [state, setState] = useState(null);
  const connection = useStream("desk", setState);
  const [desk, setDesk] = useState(null); // only the console needs its modules
  useEffect(() => void import("./desk/desk.js").then(setDesk), []);
  return html`
    <${PageLayout} title="Data and networks" back="All runs and peers" connection=${connection}>
      ${desk && html`<${desk.Desk} state=${state} shown=${shown} />`}
    <//>
  `;
}

function HomePage({ home, connection }) {
  const title = home?.viewer ? "Shared runs" : "This machine";
  return html`<${PageLayout} title=${title} connection=${connection}>${home && html`<${Home} home=${home} />`}<//>`;
}

/** The layout shared by all pages: a header with the title and the connection status, and the main content. */
function PageLayout({ title, back, connection, source, state, children }) {
  const finished = hasEnded({ state });
  useEffect(() => {
    document.title = state ? `${title}: ${stateLabel(state)} – p2pfl` : `${title} – p2pfl`;
  }, [title, state]);
  return html`
    <a class="skip" href="#now" onClick=${skipToMain}>Skip to main content</a>
    <header class="top">
      <div class="wide">
        <img src="icon.svg" alt="p2pfl" />
        <h1><bdi>${title}</bdi></h1>
        ${back && html`<a href="#home">${back}</a>`}
        <${ConnectionState} ...${connection} finished=${finished} />
      </div>
    </header>
    <${ConnectionLost} ...${connection} source=${source} finished=${finished} />
    <main class="wide views" tabindex="-1">${children}</main>
  `;
}

function skipToMain(event) {
  event.preventDefault(); // keep the URL fragment, which selects the view
  document.querySelector("main").focus();
}

function useRoute() {
  const [hash, setHash] = useState(location.hash);
  useEffect(() => {
    const onHashChange = () => {
      setHash(location.hash);
      requestAnimationFrame(() => document.querySelector("main").focus({ preventScroll: true }));
    };
    addEventListener("hashchange", onHashChange);
    return () => removeEventListener("hashchange", onHashChange);
  }, []);
  const [kind, id = ""] = hash.slice(1).split("/", 2);
  try {
    return [kind, decodeURIComponent(id)];
  } catch {
    return [kind, id]; // a malformed percent escape, which matches no run
  }
}

function App() {
  const [home, setHome] = useState(null);
  const [kind, id] = useRoute();
  // Browsers allow only six connections per server, so the list of runs is not streamed while a run is open.
  const isConsole = kind === "desk" && !home?.viewer;
  const showsList = !isConsole && !["runs", "sweeps"].includes(kind);
  const needsHome = home === null || (showsList && !home.only && !home.only_sweep);
  const connection = useStream(needsHome ? "home" : null, setHome);
  const allRunsLabel = home?.viewer ? "All runs" : "All runs and peers";
  const back = home?.only ? null : home?.only_sweep ? "All runs of the sweep" : allRunsLabel;
  if ((isConsole && home) || (!kind && home?.desk?.first)) return html`<${DeskPage} shown=${id || "requests"} />`;
  if (kind === "runs") return html`<${RunPage} key=${id} id=${id} back=${back} />`;
  if (kind === "sweeps") return html`<${SweepPage} key=${id} id=${id} back=${back} />`;
  if (home?.only) return html`<${RunPage} key=${home.only} id=${home.only} />`;
  if (home?.only_sweep) return html`<${SweepPage} id=${home.only_sweep} />`;
  return html`<${HomePage} home=${home} connection=${connection} />`;
}

const app = document.getElementById("app");
app.replaceChildren(); // remove the loading placeholder
render(html`<${App} />`, app);
