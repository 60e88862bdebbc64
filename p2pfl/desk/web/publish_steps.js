// A four-step wizard for publishing a dataset: choose the data, its columns and a policy, and review the result.

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { ErrorMessage } from "../action_state.js";
import { useActions } from "./publish_actions.js";
import { Columns, columnSettings, defaultSelection, selectionError } from "./publish_columns.js";
import { ChooseFile } from "./publish_file.js";
import { DatasetDescription } from "./publish_description.js";
import { Policies } from "./publish_policies.js";

const STEPS = ["Choose the data", "Choose the columns", "Choose a policy", "See what others will see"];
let savedDraft = null; // the unfinished draft, which is retained while another tab is displayed

/** Returns whether the wizard has an unfinished draft. */
export const hasDraft = () => savedDraft !== null;

/** Starts a draft that replaces a published dataset, given as {name, about, data, policy}. */
export const startReplacementDraft = (former) => {
  savedDraft = { step: 0, former };
};

/** Displays the wizard. `end` is called with the result after publishing, or with null if the user cancels. */
export function PublishWizard({ state, act, end }) {
  const [draft, setDraft] = useState(savedDraft ?? { step: 0 });
  const { busy, error, run } = useActions(act);
  const [heading, hasEnded] = [useRef(null), useRef(false)];
  if (!hasEnded.current) savedDraft = draft;
  const set = (changes) => setDraft((draft) => ({ ...draft, ...changes }));
  useEffect(() => heading.current.focus(), [draft.step]);
  const finish = (answer) => {
    hasEnded.current = true;
    savedDraft = null;
    end(answer);
  };
  const read = async (data) => {
    const reading = await run("read", { data, replaces: draft.former?.name });
    if (!reading) return;
    const recommended = (state.policies.find((policy) => policy.recommended) ?? state.policies[0]).name;
    const choice = defaultSelection(reading, state.missing[0][0]);
    const former = draft.former && { ...draft.former, ...reading.published }; // the list may be a second old
    const { name, about, policy } = former ?? { name: reading.name, about: "", policy: recommended };
    reading.already = reading.already.filter((other) => other !== draft.former?.name);
    const classes = reading.published?.classes ?? [];
    set({ step: 1, former, reading, name, about, policy, budget: null, classes, rare: null, ...choice });
  };
  useEffect(() => {
    if (draft.former && !draft.reading) read(draft.former.data);
  }, []);
  const buildPayload = () => ({
    replaces: draft.former?.name ?? null,
    data: draft.reading.data,
    name: draft.name,
    about: draft.about,
    policy: draft.policy,
    budget: draft.budget,
    classes: draft.classes,
    ...columnSettings(draft.reading, draft),
  });
  const preview = async (changes = {}) => {
    const seen = await run("preview", { ...buildPayload(), ...changes });
    if (seen) set({ ...changes, ...(seen.rare ? { rare: seen } : { rare: null, step: 3, seen }) });
  };
  const publish = async () => {
    const answer = await run("publish", buildPayload());
    if (answer) finish(answer);
  };
  const problem = draft.step === 1 ? selectionError(draft.reading, draft) : "";
  return html`
    <p class="soft">Step ${draft.step + 1} of ${STEPS.length}</p>
    <h3 tabindex="-1" ref=${heading}>${STEPS[draft.step]}</h3>
    ${draft.step === 0 && html`<${ErrorMessage} text=${error} />`}
    ${draft.step === 0 && busy !== "read" && html`<${ChooseFile} act=${act} choose=${read} />`}
    ${
      draft.step === 1 &&
      html`<${Columns} reading=${draft.reading} choice=${draft} choose=${set} missing=${state.missing} />`
    }
    ${draft.step === 2 &&
    html`<${Policies} policies=${state.policies} draft=${draft} set=${set} />`}
    ${draft.step === 2 && draft.rare &&
    html`<${RareClassesPrompt} ...${draft.rare} disclose=${(classes) => preview({ classes })} />`}
    ${draft.step === 3 && html`<${Review} draft=${draft} set=${set} />`}
    <div role="status">${busy && html`<p>${BUSY_LABELS[busy]}</p>`}</div>
    ${draft.step > 0 && html`<${ErrorMessage} text=${error} />`}
    <div class="actions">
      ${
        draft.step === 1 &&
        html`<button type="button" class="main" disabled=${Boolean(problem)} onClick=${() => set({ step: 2 })}>
            Continue to the policy
          </button>
          ${problem && html`<span class="soft">${problem}</span>`}`
      }
      ${
        draft.step === 2 &&
        html`<button type="button" class="main" disabled=${Boolean(busy)} onClick=${() => preview()}>
          See what others will see
        </button>`
      }
      ${
        draft.step === 3 &&
        html`<button type="button" class="main" disabled=${Boolean(busy)} onClick=${publish}>Publish</button>`
      }
      ${
        draft.step > 0 &&
        html`<button type="button" disabled=${Boolean(busy)} onClick=${() => set({ step: draft.step - 1 })}>
          Back
        </button>`
      }
      <button type="button" class="plain" disabled=${busy === "publish"} onClick=${() => finish(null)}>Cancel</button>
    </div>
  `;
}

const BUSY_LABELS = {
  read: "Reading the data …",
  preview: "Preparing the preview …",
  publish: "Publishing the description …",
};

/** Asks the owner whether the names of classes with very few rows may be published. */
function RareClassesPrompt({ rare, classes, disclose }) {
  return html`
    <div class="ask" role="alert">
      <p>
        Only a few rows belong to <bdi>${rare.join(", ")}</bdi>. Other members would see each class name and learn that
        your data contains such a case. Is that confidential?
      </p>
      <div class="actions">
        <button type="button" onClick=${() => disclose(classes)}>No, others may see it</button>
        <span class="soft">
          If it is confidential, go back and choose another column to predict, or remove these rows from the file.
        </span>
      </div>
    </div>
  `;
}

/** Displays how the draft differs from the published dataset that it replaces. */
function Changes({ former, name, about, reading, seen }) {
  const edited = [
    ["name", former.name, name],
    ["description", former.about, about.trim()],
  ];
  const changes = [...edited.filter(([, before, after]) => before !== after), ...seen.changes];
  const describe = (title, text) => text || (title.startsWith(" ") ? "private" : "none");
  const row = ([title, before, after]) => html`
    <tr>
      <th scope="row"><bdi>${title.trim()}</bdi></th>
      <td><bdi>${describe(title, before)}</bdi></td>
      <td><bdi>${describe(title, after)}</bdi></td>
    </tr>
  `;
  return html`
    <h4 id="changes">What changes</h4>
    ${
      changes.length
        ? html`<table class="changes" aria-labelledby="changes">
            <thead>
              <tr><th scope="col">Setting</th><th scope="col">Before</th><th scope="col">After</th></tr>
            </thead>
            <tbody>${changes.map(row)}</tbody>
          </table>`
        : html`<p>Nothing changes.</p>`
    }
    ${(name !== former.name || reading.data !== former.data) &&
    html`<p class="advice">This withdraws <bdi>${former.name}</bdi>, and closes its open requests.</p>`}
  `;
}

/** Displays everything that other members will see, with editable fields for the name and the description. */
function Review({ draft, set }) {
  const { name, about, seen, former } = draft;
  return html`
    <div class="fields">
      <label>
        Name
        <input type="text" autocomplete="off" value=${name} onInput=${(event) => set({ name: event.target.value })} />
        <span class="help">Other members search for the dataset by this name.</span>
      </label>
      <label>
        What is it about?
        <textarea
          rows="2"
          maxlength="1000"
          value=${about}
          placeholder="For example: check-ups of adults, 2019 to 2024"
          onInput=${(event) => set({ about: event.target.value })}
        ></textarea>
        <span class="help">An optional one-sentence description for other members.</span>
      </label>
    </div>
    ${former && html`<${Changes} ...${draft} />`}
    <h4>Other members will also see the following, and nothing else</h4>
    <${DatasetDescription} lines=${seen.told} />
    ${seen.advice.map((line) => html`<p class="advice">${line}</p>`)}
    <p>You can withdraw the dataset at any time. Other members keep what they have received until then.</p>
  `;
}
