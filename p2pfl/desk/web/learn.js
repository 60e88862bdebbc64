// The tab for searching, inspecting, querying and training on other owners' datasets (p2pfl/desk/scientist/tab.py).

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { capitalize } from "../format.js";
import { StatisticsQuery } from "./learn_statistics.js";
import { DatasetList } from "./learn_datasets.js";
import { Fit } from "./learn_fit.js";
import { DatasetSchema } from "./learn_schema.js";
import { Propose } from "./learn_propose.js";
import { Training, Trainings } from "./learn_training.js";

const VIEWS = { look: DatasetSchema, ask: StatisticsQuery, fit: Fit, propose: Propose };

/** Displays the tab. `state` comes from ScientistTab.state, and `act(action, payload)` runs one of its actions. */
export function Learn({ state, act }) {
  // The view is "all", a key of VIEWS with the `id` of a dataset group, or "training" with the `id` of a run.
  const [route, navigate] = useState({ view: "all" });
  const container = useRef(null);
  const hasNavigated = useRef(false);
  useEffect(() => {
    if (!state.opened) act("open").catch(() => {}); // the page already reports a lost connection
  }, [state.opened]);
  useEffect(() => {
    if (hasNavigated.current) container.current?.querySelector("h3")?.focus();
    hasNavigated.current = true;
  }, [route]);

  const { networks, network, groups, trouble, trainings } = state;
  if (!networks.length) {
    return html`
      <p>To use other owners' datasets, this machine must be a member of their network.</p>
      <p><a href="#desk/people">Join or create a network</a></p>
    `;
  }
  const back = () => navigate({ view: "all" });
  const training = route.view === "training" && trainings.find(({ id }) => id === route.id);
  const group = route.view in VIEWS && groups?.find(({ id }) => id === route.id);
  if (route.view === "training" && !training) return html`<p role="status">Loading the training run …</p>`;
  if (training) {
    const datasetIds = training.owners.map(({ id }) => id);
    const runGroup = groups?.find(({ members }) => members.some(({ id }) => datasetIds.includes(id)));
    const hasFailed = ["denied", "failed"].includes(training.state);
    const proposeAgain =
      hasFailed && runGroup ? () => navigate({ view: "propose", id: runGroup.id, before: training }) : null;
    return html`<div ref=${container}>
      <${Training} key=${route.id} training=${training} act=${act} back=${back} again=${proposeAgain} />
    </div>`;
  }
  if (group) {
    const follow = (id) => navigate({ view: "training", id });
    return html`<div ref=${container}>
      <${VIEWS[route.view]} key=${route.view + route.id} group=${group} act=${act} back=${back}
        follow=${follow} before=${route.before} show=${(view) => navigate({ view, id: group.id })} />
    </div>`;
  }
  return html`
    <div class="learn" ref=${container}>
      ${networks.length > 1 && html`<${ChooseNetwork} names=${networks} chosen=${network} act=${act} />`}
      ${trainings.length > 0 && html`<${Trainings} trainings=${trainings} show=${navigate} />`}
      ${trouble && html`<p class="wrong" role="alert">${capitalize(trouble)}</p>`}
      ${network && !groups && !trouble &&
      html`<p role="status">Searching for datasets in the network <bdi>${network}</bdi> …</p>`}
      ${groups && html`<${DatasetList} groups=${groups} network=${network} show=${navigate} />`}
    </div>
  `;
}

function ChooseNetwork({ names, chosen, act }) {
  const choose = (event) => act("open", { network: event.target.value }).catch(() => {});
  return html`
    <label>
      Network
      <select value=${chosen ?? ""} onChange=${choose}>
        ${!chosen && html`<option value="" disabled>Select a network</option>`}
        ${names.map((name) => html`<option value=${name}>${name}</option>`)}
      </select>
    </label>
  `;
}
