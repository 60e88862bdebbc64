// The "Your data" tab: publishes and lists datasets, and serves them to members (p2pfl/desk/publishing/tab.py).

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { ErrorMessage } from "../action_state.js";
import { useActions } from "./publish_actions.js";
import { DatasetDescription } from "./publish_description.js";
import { PolicyCards } from "./publish_policies.js";
import { Availability } from "./publish_availability.js";
import { hasDraft, startReplacementDraft, PublishWizard } from "./publish_steps.js";

/** Displays the tab. `state` comes from PublishTab.state, and `act(action, payload)` runs one of its actions. */
export function Publish({ state, act }) {
  const [isAdding, setAdding] = useState(hasDraft());
  const [notice, setNotice] = useState(null);
  const [noticeElement, addButton, wasAdding] = [useRef(null), useRef(null), useRef(false)];
  useEffect(() => {
    if (notice) noticeElement.current?.focus();
    else if (wasAdding.current && !isAdding) addButton.current.focus();
    wasAdding.current = isAdding;
  }, [notice, isAdding]);
  const { published, policies, reach } = state;
  if (isAdding) {
    const end = (answer) => {
      setAdding(false);
      setNotice(answer && { ...answer, text: `${answer.name} is published.` });
    };
    return html`<div class="publishing"><${PublishWizard} state=${state} act=${act} end=${end} /></div>`;
  }
  const startWizard = (replaced) => {
    if (replaced) startReplacementDraft(replaced);
    setNotice(null);
    setAdding(true);
  };
  return html`<div class="publishing">
    <div role="status">
      ${notice && html`<p class="news" tabindex="-1" ref=${noticeElement}>${notice.text}</p>`}
    </div>
    ${notice?.notes?.map((note) => html`<p class="advice">${note}</p>`)}
    <${ErrorMessage} text=${notice?.trouble} />
    ${
      published.length
        ? html`<${Availability} reach=${reach} act=${act} />`
        : html`<p class="lead">Let others train on your data without sending it to them.</p>
            <p>
              The rows stay on this machine. You choose which columns others may use, and the policy that applies. All
              other requests are denied.
            </p>`
    }
    <div class="actions">
      <button type="button" ref=${addButton} class=${published.length ? "" : "main"} onClick=${() => startWizard()}>
        ${published.length ? "Publish more data" : "Choose the data"}
      </button>
    </div>
    <ul class="cards published">
      ${published.map(
        (dataset) => html`<${DataSet} key=${dataset.name} ...${dataset} policies=${policies} act=${act}
          setNotice=${setNotice} startWizard=${startWizard} />`,
      )}
    </ul>
  </div>`;
}

// The selector of the element to focus when each prompt opens.
const FOCUS_TARGETS = { rules: "input:checked", withdraw: ".sure", "": ".actions button" };

function DataSet({
  name, about, data, file, told, policy, samples, changed, trouble, plain, policies, act, setNotice, startWizard,
}) {
  const [prompt, setPrompt] = useState(""); // "rules", "withdraw", or "" for no prompt
  const [newPolicy, choose] = useState(policy);
  const { busy, error, run } = useActions(act);
  const [card, previousPrompt] = [useRef(null), useRef("")];
  useEffect(() => {
    // The clicked button was removed, so move the focus to where the next input is expected.
    if (prompt !== previousPrompt.current) card.current.querySelector(FOCUS_TARGETS[prompt])?.focus();
    previousPrompt.current = prompt;
  }, [prompt]);
  const preset = policies.find((candidate) => candidate.name === policy);
  const change = () => {
    choose(policy);
    setPrompt("rules");
  };
  const clickHandler = (action, payload, text) => async () => {
    const answer = await run(action, { name, ...payload });
    if (answer) {
      previousPrompt.current = ""; // the status message takes the focus, whichever of the two effects runs last
      setPrompt("");
      setNotice({ ...answer, text });
    }
  };
  return html`
    <li ref=${card}>
      <h3><bdi>${name}</bdi></h3>
      ${about && html`<p>${about}</p>`}
      <p class="soft">
        From <bdi>${file}</bdi>: ${samples.toLocaleString("en")} training rows, not counting the test rows
      </p>
      <p>${preset ? html`<strong>${preset.title}.</strong> ${preset.summary}` : "Custom policy from a file."}</p>
      ${trouble && html`<p class="wrong">${trouble}</p>`}
      ${
        changed &&
        html`<p class="wrong">The data has changed since publication. It cannot be used until it is read again.</p>`
      }
      <details>
        <summary>What others see</summary>
        <${DatasetDescription} lines=${told} />
      </details>
      ${
        prompt === "rules" &&
        html`<${PolicyCards} policies=${policies} now=${newPolicy} choose=${choose} name=${`policy-${name}`} />
          <p class="soft">The new policy applies to future requests. Requests that you have approved continue.</p>`
      }
      ${
        prompt === "withdraw" &&
        html`<p class="sure" role="alert" tabindex="-1">
          Other members will no longer be able to find or request this dataset. Its open requests are closed, and
          training on it stops. Members keep what they already received. Your file is not changed.
        </p>`
      }
      <${ErrorMessage} text=${error} />
      ${error && changed && plain &&
      html`<p>If the columns have changed, click “Change what others see” to select them again.</p>`}
      <div class="actions">
        ${
          prompt === "rules" &&
          html`<button
            type="button"
            class="main"
            disabled=${Boolean(busy) || newPolicy === policy}
            onClick=${clickHandler("again", { policy: newPolicy }, `The policy of ${name} was changed.`)}
          >
            Apply this policy
          </button>`
        }
        ${
          prompt === "withdraw" &&
          html`<button
            type="button"
            class="main"
            disabled=${Boolean(busy)}
            onClick=${clickHandler("withdraw", {}, `${name} is withdrawn.`)}
          >
            Withdraw ${name}
          </button>`
        }
        ${
          prompt
            ? html`<button type="button" disabled=${Boolean(busy)} onClick=${() => setPrompt("")}>Cancel</button>`
            : html`
                ${
                  changed &&
                  html`<button
                    type="button"
                    class="main"
                    disabled=${Boolean(busy)}
                    onClick=${clickHandler("again", {}, `${name} was read again.`)}
                  >
                    Read it again
                  </button>`
                }
                ${
                  plain &&
                  html`<button type="button" disabled=${Boolean(busy)}
                    onClick=${() => startWizard({ name, about, data, policy })}>
                    Change what others see
                  </button>`
                }
                <button type="button" disabled=${Boolean(busy)} onClick=${change}>Change the policy</button>
                <button type="button" disabled=${Boolean(busy)} onClick=${() => setPrompt("withdraw")}>Withdraw</button>
              `
        }
        ${busy && html`<span role="status">Working …</span>`}
      </div>
    </li>
  `;
}
