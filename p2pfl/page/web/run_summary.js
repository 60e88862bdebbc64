// Summarizes the progress and the outcome of a run in a few sentences, for readers who are new to p2pfl.

import { html } from "./lib/preact.js";
import { Comparison } from "./comparison.js";
import { runClasses } from "./class_distribution.js";
import { mean, measureOf, peerScores } from "./measure.js";
import { Verdict } from "./verdict.js";
import {
  capitalize, count, duration, hasEnded, isOffline, memberNoun, names, peerName, sampleNoun, splitByPresence,
} from "./format.js";

/** The summary at the top of a run's page. `replayed` means that the user selected the displayed `round`. */
export function RunSummary({ run, round, replayed = false }) {
  if (run.facts.verdict && hasEnded(run.facts) && !replayed) {
    return html`<${Verdict} run=${run} ending=${[...describeEnding(run, null), ...describeAutomation(run)]} />`;
  }
  const [lead, ...more] = summarySentences(run, round, replayed);
  const { state, left_s: left, rounds } = run.facts;
  const done = completedRounds(run);
  return html`
    <div class="story">
      <div>
        <p class="lead" aria-live=${hasEnded(run.facts) && !replayed ? "polite" : "off"}>${lead}</p>
        ${more.map((sentence) => html`<p>${sentence}</p>`)}
        ${describeAutomation(run).map((sentence) => html`<p class="soft">${sentence}</p>`)}
        ${
          state === "running" &&
          rounds > 0 &&
          html`
            <p class="progress">
              <progress max=${rounds} value=${done} aria-label="Completed rounds" />
              <small>${done} of ${rounds} rounds completed${left > 0 && `, about ${duration(left)} left`}</small>
            </p>
          `
        }
      </div>
      <${Comparison} run=${run} round=${round} replayed=${replayed} heading=${dataHeading(run)} />
    </div>
  `;
}

/** Return the sentences that summarize a run at a round. The first sentence is the headline. */
export function summarySentences(run, round, replayed) {
  const { state, headline } = run.facts;
  const done = completedRounds(run);
  const headlineSentences = headline ? headline.split(/(?<=[.!?])\s+/) : null; // split into sentences
  const sentences = [];
  if (run.peers.length === 0) sentences.push(...(headlineSentences ?? ["No peers have joined yet."]));
  else if (replayed)
    sentences.push(`After round ${round + 1}, ${describeRoundMetric(run, round)}`, describeTraining(run));
  else if (hasEnded(run.facts))
    sentences.push(...describeEnding(run, headlineSentences), ...describeOutcome(run, round));
  else if (state === "running" && run.facts.pause) {
    sentences.push(...`${capitalize(run.facts.pause)}.`.split(/(?<=\.)\s+/));
    if (done > 0) sentences.push(`After round ${done}, ${describeRoundMetric(run, done - 1)}`);
  } else if (state === "running") {
    sentences.push(...(headlineSentences ?? [describeProgress(run), describeTraining(run)]));
    sentences.push(describeOfflinePeers(run));
    if (done > 0) sentences.push(`After round ${done}, ${describeRoundMetric(run, done - 1)}`);
  } else {
    const subject = run.peers.length === 1 ? `${capitalize(memberNoun(run))}s` : "They will";
    sentences.push(...(headlineSentences ?? [describeStartup(run)]), describePartition(run));
    sentences.push(`${subject} exchange models, never data.`);
  }
  return sentences.filter(Boolean);
}

const completedRounds = (run) => run.facts.round ?? run.lastRound + 1;

/** Return whether the page shows a single model: that of a live peer, or of a run with only one peer. */
const isSingleModel = (run) => run.facts.kind === "peer" || run.peers.length === 1;

/** Return the plural noun for the samples of a run, such as "patients", "digits" or "samples". */
function samplesNoun(run) {
  if (run.facts.words?.example) return `${sampleNoun(run)}s`;
  const data = String(run.facts.settings?.data ?? "");
  return /^(mnist|digits|emnist:digits|kmnist|qmnist|usps|svhn)/i.test(data) ? "digits" : "samples";
}

/** Return the heading of the table column that shows each peer's training data. */
function dataHeading(run) {
  if (run.facts.words?.example || runClasses(run).length < 2) return `Local ${sampleNoun(run)}s`;
  return `Samples per ${samplesNoun(run) === "digits" ? "digit" : "class"}`;
}

function describeStartup(run) {
  const { kind, me = 0 } = run.facts;
  const peerCount = run.peers.length;
  const verb = peerCount === 1 ? "is" : "are";
  if (kind === "simulation") return `${capitalize(count(peerCount, "peer"))} ${verb} simulated on this machine.`;
  if (kind === "demo") return `${capitalize(count(peerCount, memberNoun(run)))} ${verb} starting on this machine.`;
  if (kind === "lan") return `${capitalize(count(peerCount, "peer"))} ${verb} starting on the LAN.`;
  if (peerCount === 1) return `${peerName(run, me)} is waiting for other peers to train with.`;
  return `${peerName(run, me)} found ${otherPeerNames(run, me)}.`;
}

/** Return the names of all online peers except the one at index `me`, as a phrase. */
const otherPeerNames = (run, me) =>
  names(run.peers.flatMap((peer, index) => (index === me || isOffline(run, peer) ? [] : [peerName(run, index)])));

/** Return a sentence about how the data is split among the peers, or "" with fewer than two classes or peers. */
function describePartition(run) {
  const classCount = runClasses(run).length;
  const holders = run.peers.filter((peer) => peer.classes);
  if (classCount < 2 || holders.length < 2) return "";
  const lacksClasses = ({ classes }) => {
    const total = Object.values(classes).reduce((sum, size) => sum + size, 0);
    return Object.values(classes).filter((size) => size > 0.01 * total).length < classCount;
  };
  if (run.facts.words?.example) return describeDatasetSizes(run, holders);
  const noun = samplesNoun(run) === "digits" ? "digits" : "classes";
  return `Each peer has ${holders.every(lacksClasses) ? "only some" : "a different mix"} of the ${noun}.`;
}

/** Return a sentence with the number of samples per member, for a demo whose data is naturally partitioned. */
function describeDatasetSizes(run, holders) {
  const sizes = holders.map(({ classes }) => Object.values(classes).reduce((sum, size) => sum + size, 0));
  const [min, max] = [Math.min(...sizes), Math.max(...sizes)].map((size) => size.toLocaleString("en"));
  return `Each ${memberNoun(run)} has ${min === max ? min : `${min} to ${max}`} ${samplesNoun(run)} of its own.`;
}

function describeProgress(run) {
  const { rounds, me = 0 } = run.facts;
  const current = completedRounds(run) + 1;
  const progress = rounds ? `Round ${Math.min(current, rounds)} of ${rounds}` : `Round ${current}`;
  if (isSingleModel(run)) {
    const others = otherPeerNames(run, me);
    return `${progress}: ${peerName(run, me)} is training ${others ? `with ${others}` : "alone"}.`;
  }
  return `${progress}: ${count(run.peers.length, memberNoun(run))} are training together.`;
}

/** Return the sentences about what p2pfl decided by itself: when the run stops, and the settings of `auto`. */
function describeAutomation(run) {
  const { auto_choices: choices, common_model: common } = run.facts;
  return [describeStopping(run), common, choices && `With auto, the run uses ${choices}.`].filter(Boolean);
}

function describeStopping(run) {
  const { state, rounds, settings: { stop_after: patience, rounds: limit } = {} } = run.facts;
  if (patience && !rounds && state === "running") {
    return `Training stops when the model no longer improves${limit ? `, after at most ${limit} rounds` : ""}.`;
  }
  if (!patience || state !== "finished") return "";
  const [done, best] = [completedRounds(run), run.facts.best_round];
  const ending = `Training ${done === limit ? "ended" : "converged"} after ${count(done, "round")}.`;
  return best ? `${ending} The final model is from round ${best}, the best by validation.` : ending;
}

/** Return a sentence that names the offline peers, or "" if none or all of the peers are offline. */
function describeOfflinePeers(run) {
  const { offline, online } = splitByPresence(run);
  if (offline.length === 0 || online.length === 0) return "";
  const rest = online.length === 1 ? `${online[0]} continues` : "the others continue";
  return `${names(offline)} ${offline.length === 1 ? "is" : "are"} offline, but ${rest}.`;
}

function describeTraining(run) {
  if (splitByPresence(run).online.length === 1) return "";
  const noun = samplesNoun(run) === "samples" ? "data" : samplesNoun(run);
  const suffix = run.facts.kind === "simulation" ? "" : ` No data leaves a ${memberNoun(run)}.`;
  return `Each ${memberNoun(run)} trains on its own ${noun}, then averages its model with its neighbors.${suffix}`;
}

/** Return a clause about the test metric in a round, such as "the models recognize 93 % of the digits." */
function describeRoundMetric(run, round) {
  const measure = measureOf(run);
  const value = mean(run.valuesAt(measure.column, round));
  return Number.isNaN(value) ? "no test metrics are available yet." : `${describeMetric(run, measure, value)}.`;
}

function describeMetric(run, measure, value) {
  const subject = isSingleModel(run) ? `${peerName(run, run.facts.me ?? 0)}’s model` : "the models";
  const s = isSingleModel(run) ? "s" : "";
  if (!measure.higherIsBetter) {
    return `the ${isSingleModel(run) ? "" : "mean "}${measure.name} is ${measure.format(value)}`;
  }
  if (samplesNoun(run) === "digits") return `${subject} recognize${s} ${measure.format(value)} of the digits`;
  if (run.facts.words?.example) {
    const all = `${samplesNoun(run)} of all ${memberNoun(run)}s`;
    return `${subject} reach${s && "es"} ${measure.format(value)} accuracy on the ${all}`;
  }
  return `${subject} reach${s && "es"} ${measure.format(value)} test accuracy`;
}

function describeEnding(run, headlineSentences) {
  const { state } = run.facts;
  // The server's headline explains why the run ended, or which baselines are still being trained.
  if (headlineSentences) return headlineSentences;
  if (state === "finished" && run.facts.verdict === "") return ["Training has finished. Computing the verdict …"];
  if (state === "stopped") return [`This run was stopped after ${count(completedRounds(run), "round")}.`];
  if (state === "broken off")
    return [`This run was interrupted after ${count(completedRounds(run), "round")} because its process ended early.`];
  return [];
}

/** Return the sentences that state the final result of a run and compare it with the baselines. */
function describeOutcome(run, round) {
  const measure = measureOf(run);
  const { results = {} } = run.facts;
  const ownMetric = run.facts.own_metric && `The final model has ${run.facts.own_metric}.`;
  const hasRounds = Number.isFinite(mean(run.valuesAt(measure.column, round)));
  if (!results.together) { // the run was killed, or its models have not been scored yet
    if (!hasRounds) return ["No test metrics were recorded."];
    return [`After round ${round + 1}, ${describeRoundMetric(run, round)}`];
  }
  const together = results.together.mean;
  if (!Number.isFinite(together)) return [ownMetric || "No test metrics were recorded for the final model."];
  const alone = results.alone?.mean;
  const result = describeMetric(run, measure, together);
  const singleModelResult = measure.higherIsBetter ? result : capitalize(result);
  const sentence = isSingleModel(run) ? singleModelResult : `Trained together, ${result}`;
  const pooled = results.pooled?.mean;
  const suffix = run.facts.kind === "simulation" ? "" : ` In this run, no data left a ${memberNoun(run)}.`;
  return [
    `${sentence}${Number.isFinite(alone) ? `, compared with ${measure.format(alone)} when trained alone` : ""}.`,
    ownMetric,
    run.facts.members?.length ? "" : describeGains(run, measure, round), // member results have their own section
    Number.isFinite(pooled)
      ? `With all data in one place, the ${measure.name} would have been ${measure.format(pooled)}.${suffix}`
      : "",
  ].filter(Boolean);
}

/** Return a summary such as "All peers improved. The largest gain was for carol: 52 % → 94 %." */
function describeGains(run, measure, round) {
  const together = peerScores(run, measure, round);
  const sign = measure.higherIsBetter ? 1 : -1;
  const changes = Object.entries(run.facts.results?.alone_by_peer ?? {})
    .map(([index, alone]) => ({ index: Number(index), alone, gain: sign * (together[index] - alone) }))
    .filter(({ gain }) => Number.isFinite(gain))
    .sort((a, b) => b.gain - a.gain);
  if (changes.length < 2) return "";
  const best = changes[0];
  const gained = changes.filter(({ gain }) => gain > 0).length;
  const formatChange = ({ index, alone }) => `${measure.format(alone)} → ${measure.format(together[index])}`;
  if (gained === 0) return "No peer improved by training together.";
  const subject = gained === changes.length ? "All peers" : `${gained} of ${changes.length} peers`;
  return `${subject} improved. The largest gain was for ${peerName(run, best.index)}: ${formatChange(best)}.`;
}
