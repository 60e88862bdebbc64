// Assembles all sections of a run's page. The sections also work without a server, so HTML reports reuse them.

import { Gains } from "./gains.js";
import { html, useState } from "./lib/preact.js";
import { Network } from "./network.js";
import { NextSteps } from "./next_steps.js";
import { DataWarnings, Notices } from "./notices.js";
import { Section } from "./section.js";
import { Peers } from "./peers.js";
import { Player } from "./player.js";
import { Results } from "./results.js";
import { RoundTimes } from "./rounds.js";
import { RunSummary } from "./run_summary.js";
import { SharedScores } from "./shared_scores.js";
import { TryModel } from "./try.js";
import { hasEnded, memberNoun } from "./format.js";

/** All sections of a run's page. `run` is a `Run` (store.js). `served` is false in a report, which has no server. */
export function RunViews({ run, served = true }) {
  const [chosenRound, chooseRound] = useState(null); // null follows the latest round
  const [peer, choosePeer] = useState(null);
  const round = chosenRound ?? run.lastRound;
  const shared = { run, round, peer, choosePeer, replayed: chosenRound !== null };
  const showPeer = (index) => {
    choosePeer(index);
    document.querySelector("#network [role=listbox]")?.focus(); // scrolls to the graph and announces the peer
  };
  const hasModels = run.facts.kind !== "lan"; // the models of a sweep on the LAN stay on its machines
  const canTry = served && hasModels && !run.facts.viewer; // only the owner may query the models
  const trySection =
    canTry && html`<${Section} key="try" id="try" name="Try the model" whole><${TryModel} ...${shared} /><//>`;
  const tryFirst = (run.facts.kind === "peer" || run.facts.words?.member) && hasEnded(run.facts);
  const lastHeading = run.facts.viewer ? "Settings" : "Next steps"; // a viewer gets no commands and no folder
  return html`
    <${Section} key="now" id="now" name="Summary" hideHeading whole>
      <${DataWarnings} run=${run} /><${RunSummary} ...${shared} />
    <//>
    <${Section} key="gains" id="gains" name="What each ${memberNoun(run)} gains" whole><${Gains} run=${run} /><//>
    <${Section} key="scores" id="scores" name="Alone and together" whole><${SharedScores} run=${run} /><//>
    ${tryFirst && trySection}
    <${Section} key="network" id="network" name="Network" whole>
      <${Network} ...${shared}><${Player} run=${run} round=${chosenRound} choose=${chooseRound} /><//>
    <//>
    <${Section} key="results" id="results" name="Results"><${Results} ...${shared} /><//>
    <${Section} key="times" id="times" name="Time breakdown"><${RoundTimes} ...${shared} /><//>
    ${!tryFirst && trySection}
    <${Section} key="peers" id="peers" name="All ${memberNoun(run)}s">
      <${Peers} run=${run} round=${round} replayed=${shared.replayed} choosePeer=${showPeer} />
    <//>
    <${Section} key="notices" id="notices" name="Messages"><${Notices} run=${run} /><//>
    ${served && html`<${Section} key="next" id="next" name=${lastHeading}><${NextSteps} run=${run} /><//>`}
  `;
}
