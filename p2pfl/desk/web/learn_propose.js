// The form for proposing a training run to data owners (p2pfl/desk/scientist/proposal_form.py).

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { count, names } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";
import { RangeInputs } from "./learn_statistics.js";
import { ViewHeader, Owners } from "./learn_datasets.js";
import { parseNumber, parseRanges } from "./typed_numbers.js";

/**
 * Displays the proposal form and its preview.
 *
 * @param group The datasets to train on (see datasets.describe_group).
 * @param follow Opens the training run with the given ID.
 * @param before An earlier run whose settings fill in the form (see trainings.describe_run). Optional.
 */
export function Propose({ group, act, back, follow, before }) {
  const [ids, choose] = useState(group.members.filter((member) => member.fits && member.trains).map(({ id }) => id));
  const [choices, setChoices] = useState(null); // see proposal_form.proposal_options
  const [form, setForm] = useState({
    purpose: before?.purpose ?? "",
    model: "",
    epsilon: before?.epsilon ?? null,
    rounds: before ? String(before.rounds) : null, // null until the user edits the field
    ranges: {},
  });
  const [preview, setPreview] = useState(null); // what the owners will read, and a warning for the scientist
  const [start, { busy, error }] = useActionState();
  const previewHeading = useRef(null);
  const change = (changes) => {
    setPreview(null);
    setForm((form) => ({ ...form, ...changes }));
  };
  useEffect(() => {
    let isStale = false;
    setPreview(null);
    setChoices(null);
    if (!ids.length) return;
    act("choices", { ids }).then(
      (options) => isStale || setChoices(options),
      (problem) => isStale || setChoices({ problem: problem.message }),
    );
    return () => (isStale = true);
  }, [ids]);
  useEffect(() => previewHeading.current?.focus(), [preview]);

  const ready = choices && !choices.problem;
  const proposal = ready && {
    ids,
    purpose: form.purpose,
    model: form.model || choices.models[0].value,
    epsilon: choices.budgets.some(({ value }) => value === form.epsilon) ? form.epsilon : choices.epsilon,
  };
  const withNumbers = () => ({
    ...proposal,
    rounds: form.rounds === null ? choices.rounds : Math.round(parseNumber(form.rounds, "Rounds")),
    ranges: parseRanges(choices.ranges, form.ranges),
  });
  const check = (event) => {
    event.preventDefault();
    start(async () => setPreview(await act("check", withNumbers())));
  };
  const send = () =>
    start(async () => {
      const { id } = await act("propose", withNumbers());
      follow(id);
    });
  const ownerNames = [...new Set(group.members.filter(({ id }) => ids.includes(id)).map(({ owner }) => owner))];
  return html`
    <div class="learn">
      <${ViewHeader} title=${`Train a model on “${group.title}”`} back=${back} />
      <p>
        The owners train the model together on their own machines, and you receive the result. Neither you nor the other
        owners see an owner’s rows.
      </p>
      <form class="fields" onSubmit=${check}>
        <${Owners} members=${group.members} chosen=${ids} choose=${choose}
          why=${({ trains }) => (trains ? "" : "does not allow training")} />
        ${!ids.length && html`<p class="wrong">Select at least one owner who allows training.</p>`}
        <${ErrorMessage} text=${choices?.problem} />
        <label>
          What is the model for?
          <textarea rows="2" maxlength="1000" value=${form.purpose}
            onInput=${(event) => change({ purpose: event.target.value })} />
          <span class="help">The owners read this sentence when they decide on your proposal.</span>
        </label>
        ${ready && html`
          ${choices.ranges.length > 0 && html`
            <fieldset class="choices">
              <legend>Value ranges of these columns</legend>
              <p class="help">
                The owners have not declared these ranges.
                ${choices.needed || proposal.epsilon > 0
                  ? " Enter round numbers that cover all values."
                  : " If you leave a range empty, the owners are queried for the mean instead."}
              </p>
              ${choices.ranges.map((name) => html`
                <${RangeInputs} key=${name} name=${name} ends=${form.ranges[name]}
                  set=${(ends) => change({ ranges: { ...form.ranges, [name]: ends } })} />
              `)}
            </fieldset>
          `}
          <${RadioGroup} legend="Kind of model" name="model" choices=${choices.models} value=${proposal.model}
            set=${(model) => change({ model })} />
          <${RadioGroup} legend="Privacy protection for each row or picture" name="epsilon" choices=${choices.budgets}
            value=${proposal.epsilon} set=${(epsilon) => change({ epsilon })}
            small=${({ value }) => (value ? `Privacy budget (epsilon): ${value}.` : "")} />
          <details>
            <summary>How long to train</summary>
            <label>
              Rounds
              <input inputmode="numeric" autocomplete="off" value=${form.rounds ?? choices.rounds}
                onInput=${(event) => change({ rounds: event.target.value })} />
              <span class="help">In each round, the owners train locally and then average their models.</span>
            </label>
          </details>
        `}
        ${!preview && html`
          <p class="actions"><button class="main" disabled=${busy || !ready}>See what the owners will read</button></p>
        `}
      </form>
      ${preview && html`
        <section class="before" aria-label="What the owners will read">
          <h4 tabindex="-1" ref=${previewHeading}>${names(ownerNames)} will read</h4>
          <ul>${preview.sentences.map((text) => html`<li><bdi>${text}</bdi></li>`)}</ul>
          ${preview.warning && html`<p class="caution">${preview.warning}</p>`}
          <p class="soft">Nothing is sent until you confirm.</p>
          <p class="actions">
            <button type="button" class="main" disabled=${busy} onClick=${send}>
              Ask ${count(ownerNames.length, "owner")}
            </button>
            <button type="button" disabled=${busy} onClick=${() => setPreview(null)}>Edit the proposal</button>
            <span role="status">
              ${busy && "The owners’ machines are checking the model. This can take a minute …"}
            </span>
          </p>
        </section>
      `}
      <${ErrorMessage} text=${error} />
    </div>
  `;
}

/** Displays a group of radio buttons, each with a title and a description. */
function RadioGroup({ legend, name, choices, value, set, small = () => "" }) {
  return html`
    <fieldset class="choices">
      <legend>${legend}</legend>
      ${choices.map((choice) => html`
        <label key=${choice.value}>
          <input type="radio" name=${name} checked=${choice.value === value} onChange=${() => set(choice.value)} />
          <span><b>${choice.title}</b> <small>${choice.says} ${small(choice)}</small></span>
        </label>
      `)}
    </fieldset>
  `;
}
